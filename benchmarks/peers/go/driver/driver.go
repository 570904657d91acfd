// Package driver gives a Go node the messages of paxos/cli/bench_worker.py and the load of paxos/cli/bench_load.py.
package driver

import (
	"bytes"
	"encoding/json"
	"io"
	"log"
	"math"
	"math/rand"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Timeout limits one call.
const Timeout = 15 * time.Second

// As TIMED in bench_load.py: only so many clients read the clock.
const timedClients = 32

// Options is the first argument of the program.
type Options struct {
	NodeID  uint64 `json:"node_id"`
	Cluster map[uint64]string
	Data    string
	// Bind is where the node listens, if its address in Cluster is that of a proxy.
	Bind string
	// Groups is the number of groups that share the clients. 0 means one.
	Groups int
}

// Node is a running node.
type Node struct {
	// Leader returns the id of the leader, or 0.
	Leader func() uint64
	// Propose returns when the value is durable on a majority, and applied here.
	Propose func(client int, value []byte) error
	// Read makes a linearizable read, and Term rises with each election. Only --links needs them.
	Read func() error
	Term func() uint64
}

type load struct {
	Clients         int
	ValueSize       int `json:"value_size"`
	Seconds, Warmup float64
}

type object = map[string]any

// Check ends the process after an error.
func Check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func say(message object) { Check(json.NewEncoder(os.Stdout).Encode(message)) }

func sleep(seconds float64) { time.Sleep(time.Duration(seconds * float64(time.Second))) }

// Run opens a node, and answers messages until stdin ends.
func Run(open func(Options) Node) {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400) // more speed for more memory
	}
	var options Options
	Check(json.Unmarshal([]byte(os.Args[1]), &options))
	node := open(options)
	say(object{"event": "open"})
	measure := make(chan bool)
	for input := json.NewDecoder(os.Stdin); ; {
		var message struct {
			Do      string
			Options load
			Loads   []pacedLoad
		}
		err := input.Decode(&message)
		if err == io.EOF {
			return
		}
		Check(err)
		switch message.Do {
		case "load":
			go runLoad(node, message.Options, measure)
		case "paced":
			say(object{"event": "result", "calls": runPaced(node, message.Loads)})
		case "measure":
			measure <- true
		case "status":
			leader, role := node.Leader(), "follower"
			if leader == options.NodeID {
				role = "leader"
			}
			status := object{"leader_id": leader, "role": role}
			if node.Term != nil {
				status["term"] = node.Term()
			}
			say(object{"event": "status", "status": status})
		}
	}
}

func runLoad(node Node, options load, measure <-chan bool) {
	value := bytes.Repeat([]byte("v"), options.ValueSize)
	var measuring, stopping atomic.Bool
	var clients sync.WaitGroup
	var ended atomic.Int64
	samples := make([][]float64, timedClients)
	for _, client := range rand.Perm(options.Clients) {
		clients.Go(func() {
			var count int64
			for !stopping.Load() {
				var began time.Time
				if client < timedClients && measuring.Load() {
					began = time.Now()
				}
				Check(node.Propose(client, value))
				if measuring.Load() {
					count++
					if !began.IsZero() {
						samples[client] = append(samples[client], time.Since(began).Seconds()*1000)
					}
				}
			}
			ended.Add(count)
		})
	}
	sleep(options.Warmup)
	say(object{"event": "opened"})
	<-measure
	start := time.Now()
	measuring.Store(true)
	sleep(options.Seconds)
	measuring.Store(false)
	seconds := time.Since(start).Seconds()
	say(object{"event": "closed"})
	stopping.Store(true)
	clients.Wait()
	result := object{"values": ended.Load(), "seconds": seconds}
	if ordered := slices.Concat(samples...); len(ordered) > 0 {
		slices.Sort(ordered)
		for name, share := range map[string]float64{"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "max_ms": 1} {
			result[name] = ordered[int(math.Ceil(float64(len(ordered))*share))-1]
		}
	}
	say(object{"event": "result", "result": result})
}
