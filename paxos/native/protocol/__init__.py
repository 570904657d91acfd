"""The Paxos protocol as functions over C structs. These functions do no I/O and read no clock."""
