# cython: language_level=3, overflowcheck=False
"""Breadth-first search over all states of three real cores in a small scope. explore.py describes the model.

The model checker saves each node together with all messages that it has ever sent, and gives this record a number. A state
consists of three such numbers. With its predecessor, a state takes 20 bytes.

The effect of an event depends only on the node where it happens. So the core runs only once for each pair of a saved
node and an event. Later transitions look up the result. The core runs for about one of a hundred transitions.
"""
from libc.stdint cimport uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native.protocol._replica cimport ROLE_LEADER
from paxos.native.protocol._types cimport bit, popcount, xrealloc, xzalloc
from model_checking._book cimport Book, Message, NODES, book_free, book_init, set_with
from model_checking._electorate cimport Verdict, electorate_confirms, electorate_check
from model_checking._local cimport (
    About, CHANGES, EVENT_CHANGE, EVENT_CRASH, EVENT_DURABLE, EVENT_EXPIRE, EVENT_LOSE, EVENT_STAND, EVENT_SUBMIT,
    FIRST_EVENT, Host, RIGHT, Scope, WRONG_ACCEPTED, WRONG_AHEAD, WRONG_CHAIN, WRONG_DIVERGED, WRONG_LEFT,
    WRONG_LOWERED, WRONG_NOT_CHOSEN, WRONG_ORDER, WRONG_OWNER, WRONG_PREPARE, WRONG_PROMISE, WRONG_READ, WRONG_REFUSED,
    WRONG_REJECT, WRONG_REPORT, WRONG_RESTART, WRONG_RESTORE, WRONG_REUSE, WRONG_TWO_ACCEPTS, WRONG_TWO_VALUES,
    EVENT_READ, READS, WRONG_DEPOSED, WRONG_NO_TIMER, WRONG_NO_VOTE, WRONG_STALE, WRONG_UNCONFIRMED,
    SHORTCUT_ANY, SHORTCUT_IN_CHANGE, SHORTCUT_NEW_DISK, SHORTCUT_NEW_VOTER, SHORTCUT_OLD_PROMISE, SHORTCUT_REPEATED,
    SHORTCUT_RESTARTED, SHORTCUT_SHARED,
    WRONG_UNPROMISED, host_event, host_free, host_init, host_is_deaf, host_load, host_save,
)
from model_checking._tables cimport (
    Map, NOTHING, Strings, map_free, map_get, map_init, map_put, mixed, strings_data, strings_free, strings_init,
    strings_number, strings_size,
)

cdef struct State:
    uint32_t nodes[3]
    uint32_t parent
    uint32_t event                  # the event that led here; bits 24 and 25: its node

cdef struct Node:                   # a saved node and everything that it has ever sent
    uint32_t local
    uint32_t sent[3]                # for each receiver: a set of messages

cdef struct Outcome:                # the outcome of an event at a saved node
    uint32_t local
    uint32_t sent                   # a set of messages
    int wrong

cdef struct Search:
    Scope scope
    Book book
    Host hosts[3]
    Strings locals
    About *about                    # facts about each saved node, by its number in `locals`
    uint32_t abouts
    Strings nodes
    Map steps                       # number in `locals` and event -> number in `outcomes`
    Outcome *outcomes
    uint32_t outcome_count
    uint32_t outcome_room
    # The events that can happen to a node form lists: one for each set of messages that the node may receive, and one
    # for all other events. A list has the number of its events, the set without useless messages, and a pair for each
    # event: the node after the event (NOTHING if the event leads to a violation), and the event.
    Map lists                       # node and set of messages (NOTHING for the other events) -> start of the list
    uint32_t *list                  # all lists, one after the other
    uint32_t list_used
    uint32_t list_room
    State *states
    uint32_t count
    uint32_t room
    uint64_t *places                # hash table of the states: hash << 32 | number + 1
    uint32_t mask
    uint32_t next                   # the first state that is not expanded yet
    uint32_t level_end              # all states with lower numbers are reached by at most `depth` events
    uint32_t depth
    # results
    int wrong
    uint32_t wrong_state
    uint32_t wrong_event            # as in State.event; NOTHING: the violation is in the state itself
    uint64_t transitions
    uint64_t chosen                 # number of states in which a value is chosen for some instance
    uint64_t facts                  # mask of all facts that are chosen in some state
    uint64_t filled                 # number of states in which a proposed value is chosen, not only no-ops
    uint64_t rivals                 # number of states with two leaders
    uint64_t moved                  # number of states in which the voters after a change have chosen a value
    uint32_t changes                # the most changes of the voters that were complete in one state
    Map results                     # all different sets of chosen facts
    Map elected                     # all ballots under which a node was leader


# ---- one node ----

cdef uint32_t _save(Search *s, Host *h) noexcept nogil:
    cdef About about
    cdef uint32_t number = host_save(h, &s.locals, &about)
    if number >= s.abouts:
        s.abouts = number * 2 + 64
        s.about = <About *>xrealloc(s.about, s.abouts * sizeof(About))
    s.about[number] = about
    if about.role == ROLE_LEADER and map_get(&s.elected, about.ballot) == NOTHING:
        map_put(&s.elected, about.ballot, 1)
    return number


cdef Outcome _step(Search *s, uint32_t local, uint32_t event) noexcept nogil:
    cdef uint64_t key = <uint64_t>local << 20 | event
    cdef uint32_t found = map_get(&s.steps, key), i
    cdef Host *h
    cdef Outcome *o
    if found != NOTHING:
        return s.outcomes[found]
    if s.outcome_count == s.outcome_room:
        s.outcome_room = s.outcome_room * 2 if s.outcome_room else 1024
        s.outcomes = <Outcome *>xrealloc(s.outcomes, s.outcome_room * sizeof(Outcome))
    h = &s.hosts[(<const uint16_t *>strings_data(&s.locals, local))[0]]
    host_load(h, &s.locals, local)
    host_event(h, event)
    for i in range(NODES):
        if h.confirmed & bit(i) and h.wrong == RIGHT and not electorate_confirms(h, i):
            h.wrong = WRONG_UNCONFIRMED
    o = &s.outcomes[s.outcome_count]
    o.local = _save(s, h)
    o.sent = 0
    for i in range(h.sent_count):
        o.sent = set_with(&s.book, o.sent, h.sent[i])
    o.wrong = h.wrong
    map_put(&s.steps, key, s.outcome_count)
    s.outcome_count += 1
    return o[0]


cdef Node _node(const Search *s, uint32_t number) noexcept nogil:
    return (<const Node *>s.nodes.bytes)[number]       # all these strings have the same size, so they form an array


cdef uint32_t _after(Search *s, uint32_t number, uint32_t event, int *wrong) noexcept nogil:
    """Returns the node after an event, including the messages that it has sent."""
    cdef Node node = _node(s, number)
    cdef Outcome o = _step(s, node.local, event)
    cdef uint16_t sent[512]
    cdef uint32_t count = <uint32_t>strings_size(&s.book.sets, o.sent) // 2, i
    cdef Message *m
    wrong[0] = o.wrong
    node.local = o.local
    memcpy(sent, strings_data(&s.book.sets, o.sent), count * 2)
    for i in range(count):
        m = &s.book.about[sent[i]]
        if m.vote != NOTHING and _contradicts(s, node.sent[m.to], m.vote):
            wrong[0] = WRONG_TWO_ACCEPTS
        node.sent[m.to] = set_with(&s.book, node.sent[m.to], sent[i])
    return strings_number(&s.nodes, &node, sizeof(Node))


cdef bint _contradicts(Search *s, uint32_t set, uint32_t vote) noexcept nogil:
    """Whether a set of messages has an Accept with the same ballot and instance, but with another value."""
    cdef const uint16_t *sent = <const uint16_t *>strings_data(&s.book.sets, set)
    cdef uint32_t i, other
    for i in range(strings_size(&s.book.sets, set) // 2):
        other = s.book.about[sent[i]].vote
        if (other != NOTHING and other != vote and s.book.votes[other].ballot == s.book.votes[vote].ballot
                and s.book.votes[other].instance == s.book.votes[vote].instance):
            return True
    return False


cdef bint _add(Search *s, uint32_t node, uint32_t event) noexcept nogil:
    """Adds an event to the list under construction. Returns False if the event changes nothing."""
    cdef int wrong = RIGHT
    cdef uint32_t after = _after(s, node, event, &wrong)
    if after == node and wrong == RIGHT:
        return False
    if s.list_used + 2 > s.list_room:
        s.list_room = s.list_room * 2
        s.list = <uint32_t *>xrealloc(s.list, s.list_room * sizeof(uint32_t))
    s.list[s.list_used] = after if wrong == RIGHT else NOTHING
    s.list[s.list_used + 1] = event
    s.list_used += 2
    return True


cdef uint32_t _begin_list(Search *s, uint64_t key) noexcept nogil:
    if s.list_used + 2 > s.list_room:
        s.list_room = s.list_room * 2 + 1024
        s.list = <uint32_t *>xrealloc(s.list, s.list_room * sizeof(uint32_t))
    s.list_used += 2
    map_put(&s.lists, key, s.list_used - 2)
    return s.list_used - 2


cdef uint32_t _messages(Search *s, uint32_t number, uint32_t set, bint crashes) noexcept nogil:
    """Returns the list of the events in which a node receives a message from a set.

    Also removes the messages from the set that can never have an effect on this node.
    """
    cdef uint64_t key = <uint64_t>number << 32 | <uint64_t>crashes << 31 | set
    cdef uint32_t begin = map_get(&s.lists, key), i, count, kept = 0
    cdef uint16_t messages[512]
    cdef uint32_t local = _node(s, number).local
    if begin != NOTHING:
        return begin
    begin = _begin_list(s, key)
    count = <uint32_t>strings_size(&s.book.sets, set) // 2
    memcpy(messages, strings_data(&s.book.sets, set), count * 2)
    for i in range(count):
        if (_add(s, number, messages[i]) or s.scope.plain
                or not host_is_deaf(&s.book, &s.scope, &s.about[local], messages[i], crashes)):
            messages[kept] = messages[i]
            kept += 1
    s.list[begin] = (s.list_used - begin - 2) // 2
    s.list[begin + 1] = strings_number(&s.book.sets, messages, kept * 2)
    return begin


cdef uint32_t _own_events(Search *s, uint32_t number, bint crashes) noexcept nogil:
    """Returns the list of the events that can happen to a node without a message."""
    cdef uint64_t key = <uint64_t>number << 32 | <uint64_t>crashes << 31 | NOTHING
    cdef uint32_t begin = map_get(&s.lists, key), i
    cdef About about
    if begin != NOTHING:
        return begin
    begin = _begin_list(s, key)
    about = s.about[_node(s, number).local]
    for i in range(1, about.written + 1):
        _add(s, number, EVENT_DURABLE + i)
    if about.may_stand:
        _add(s, number, EVENT_STAND)
    if about.may_submit:
        _add(s, number, EVENT_SUBMIT)
    if about.may_expire:
        _add(s, number, EVENT_EXPIRE)
    if about.may_change:
        _add(s, number, EVENT_CHANGE)
    if about.may_lose:
        _add(s, number, EVENT_LOSE)
    if crashes:
        for i in range(about.written + 1):
            _add(s, number, EVENT_CRASH + i)
    s.list[begin] = (s.list_used - begin - 2) // 2
    return begin


cdef uint32_t _read(Search *s, uint32_t number, uint32_t delivered) noexcept nogil:
    """Returns a list with one event: a read arrives, whose index must cover this many instances."""
    cdef uint64_t key = <uint64_t>number << 32 | (<uint32_t>NOTHING - 1 - delivered)
    cdef uint32_t begin = map_get(&s.lists, key)
    if begin == NOTHING:
        begin = _begin_list(s, key)
        _add(s, number, EVENT_READ + delivered)
        s.list[begin] = 1
    return begin


cdef uint32_t _drained(Search *s, uint32_t number, int *wrong) noexcept nogil:
    """Returns the node after all its records have become durable."""
    cdef uint32_t written = s.about[_node(s, number).local].written
    while written and wrong[0] == RIGHT:
        number = _after(s, number, EVENT_DURABLE + written, wrong)
        written = s.about[_node(s, number).local].written
    return number


# ---- states ----

cdef void _check_state(Search *s, uint32_t number) noexcept nogil:
    """Checks the rules that concern several nodes in a new state."""
    cdef const About *nodes[3]
    cdef Verdict verdict
    cdef uint64_t quorum, facts = 0, chunks = 0, known = 0, refused = 0
    cdef const About *about
    cdef uint32_t i, leaders = 0
    for i in range(NODES):
        about = nodes[i] = &s.about[_node(s, s.states[number].nodes[i]).local]
        known |= about.facts
        refused |= about.refused
        leaders += about.role == ROLE_LEADER
    if leaders > 1:
        s.rivals += 1
    if s.scope.moves:
        verdict = electorate_check(&s.book, &s.scope, nodes)
        facts, s.wrong = verdict.facts, verdict.wrong
        s.moved += verdict.moved != 0
        s.changes = max(s.changes, verdict.moved)
    else:
        quorum = (nodes[0].votes[0] & nodes[1].votes[0] | nodes[0].votes[0] & nodes[2].votes[0]
                  | nodes[1].votes[0] & nodes[2].votes[0])
        for i in range(s.book.vote_count if quorum else 0):
            if quorum >> i & 1:
                facts |= <uint64_t>1 << s.book.votes[i].fact
    if facts == 0 and known == 0 and s.wrong == RIGHT:
        return
    for i in range(s.book.fact_count):
        if facts >> i & 1:
            chunks |= s.book.facts[i].chunks
            if facts & s.book.facts[i].against and s.wrong == RIGHT:
                s.wrong = WRONG_TWO_VALUES
    if known & ~facts and s.wrong == RIGHT:
        s.wrong = WRONG_NOT_CHOSEN
    if refused & chunks and s.wrong == RIGHT:
        s.wrong = WRONG_REFUSED
    if s.wrong != RIGHT:
        s.wrong_state, s.wrong_event = number, NOTHING
    s.chosen += 1
    s.facts |= facts
    s.filled += chunks != 0
    if map_get(&s.results, facts) == NOTHING:
        map_put(&s.results, facts, 1)


cdef void _grow(Search *s) noexcept nogil:
    cdef uint64_t *places = s.places
    cdef uint32_t i, at, size = s.mask + 1
    s.mask = s.mask * 2 + 1
    s.places = <uint64_t *>xzalloc((s.mask + <size_t>1) * sizeof(uint64_t))
    for i in range(size):
        if places[i]:
            at = <uint32_t>(places[i] >> 32) & s.mask
            while s.places[at]:
                at = (at + 1) & s.mask
            s.places[at] = places[i]
    free(places)


cdef void _reach(Search *s, uint32_t *nodes, uint32_t parent, uint32_t event) noexcept nogil:
    """Simplifies a state (see explore.py, "What is left out"), and adds it if it is new."""
    cdef uint32_t at, hash, i, j, begin, crashes = 0
    cdef bint more[3]
    cdef bint crashed, changed
    cdef State *state
    cdef Node node
    for i in range(NODES):
        crashes += s.about[_node(s, nodes[i]).local].crashes
    for i in range(NODES):
        more[i] = crashes < s.scope.all_crashes and s.about[_node(s, nodes[i]).local].may_crash
        if not more[i] and not s.scope.alone & bit(i) and not s.scope.plain:
            nodes[i] = _drained(s, nodes[i], &s.wrong)
    if s.wrong != RIGHT:
        s.wrong_state, s.wrong_event = parent, event
        return
    crashed = EVENT_CRASH <= event & 0xFFFFFF < EVENT_STAND
    for i in range(NODES):
        node = _node(s, nodes[i])
        changed = False
        for j in range(NODES):
            if j != i and (crashed or i == event >> 24 or j == event >> 24):    # other sets have not changed
                begin = _messages(s, nodes[j], node.sent[j], more[j])       # this may move s.list
                changed |= node.sent[j] != s.list[begin + 1]
                node.sent[j] = s.list[begin + 1]
        if changed:
            nodes[i] = strings_number(&s.nodes, &node, sizeof(Node))
    hash = <uint32_t>(mixed(mixed(nodes[0], nodes[1]), nodes[2]) >> 20)
    at = hash & s.mask
    while s.places[at]:
        if s.places[at] >> 32 == hash:
            state = &s.states[<uint32_t>s.places[at] - 1]
            if state.nodes[0] == nodes[0] and state.nodes[1] == nodes[1] and state.nodes[2] == nodes[2]:
                return
        at = (at + 1) & s.mask
    if s.count == s.room:
        s.room = s.room * 2 if s.room else 4096
        s.states = <State *>xrealloc(s.states, s.room * sizeof(State))
    state = &s.states[s.count]
    state.nodes[0], state.nodes[1], state.nodes[2] = nodes[0], nodes[1], nodes[2]
    state.parent, state.event = parent, event
    s.count += 1
    s.places[at] = <uint64_t>hash << 32 | s.count
    _check_state(s, s.count - 1)
    if s.count * <uint64_t>3 > s.mask * <uint64_t>2:
        _grow(s)


cdef void _follow(Search *s, uint32_t state, uint32_t who, uint32_t begin) noexcept nogil:
    """Adds all states that follow `state` after one event from a list of node `who`."""
    cdef uint32_t nodes[3]
    cdef uint32_t i, event
    for i in range(s.list[begin]):
        if s.wrong != RIGHT:
            return
        event = s.list[begin + 3 + 2 * i]
        s.transitions += 1
        if s.list[begin + 2 + 2 * i] == NOTHING:
            s.wrong_state, s.wrong_event = state, event | who << 24
            _after(s, s.states[state].nodes[who], event, &s.wrong)
            return
        memcpy(nodes, s.states[state].nodes, sizeof(nodes))
        nodes[who] = s.list[begin + 2 + 2 * i]
        _reach(s, nodes, state, event | who << 24)


cdef void _expand(Search *s, uint32_t state) noexcept nogil:
    cdef uint32_t who, other, crashes = 0, delivered = 0
    cdef bint more
    for who in range(NODES):
        crashes += s.about[_node(s, s.states[state].nodes[who]).local].crashes
        delivered = max(delivered, s.about[_node(s, s.states[state].nodes[who]).local].delivered)
    for who in range(NODES):
        more = crashes < s.scope.all_crashes and s.about[_node(s, s.states[state].nodes[who]).local].may_crash
        _follow(s, state, who, _own_events(s, s.states[state].nodes[who], more))
        if s.about[_node(s, s.states[state].nodes[who]).local].may_read:
            _follow(s, state, who, _read(s, s.states[state].nodes[who], delivered))
        for other in range(NODES):
            if other != who:
                _follow(s, state, who,
                        _messages(s, s.states[state].nodes[who], _node(s, s.states[state].nodes[other]).sent[who],
                                  more))


cdef bint _run(Search *s, uint32_t states) noexcept nogil:
    """Expands at most this many states. Returns True if the search has ended."""
    cdef uint32_t _
    for _ in range(states):
        if s.next == s.count or s.wrong != RIGHT or s.book.full:
            return True
        if s.next == s.level_end:
            s.level_end = s.count
            s.depth += 1
        _expand(s, s.next)
        s.next += 1
    return s.next == s.count or s.wrong != RIGHT


# ---- the interface for Python ----

WRONGS = {
    RIGHT: None,
    WRONG_ORDER: "instances were not delivered in order",
    WRONG_CHAIN: "the chain checksum does not match the delivered values",
    WRONG_RESTART: "the disk holds another chosen value than the one that was delivered",
    WRONG_RESTORE: "a log that the core wrote cannot be restored",
    WRONG_DIVERGED: "a node finds that its values differ from those of another",
    WRONG_LOWERED: "a promise was lowered, or lost in a crash",
    WRONG_PREPARE: "a ballot was sent before it was durable",
    WRONG_PROMISE: "a promise was sent before it was durable",
    WRONG_REPORT: "an acceptance was reported before it was durable",
    WRONG_ACCEPTED: "an acceptance was sent before it was durable",
    WRONG_REJECT: "a refusal named a promise that was not durable",
    WRONG_OWNER: "a node used the ballot of another node",
    WRONG_READ: "a node offered values to other nodes without knowing them to be chosen",
    WRONG_REUSE: "a node stood for election with a ballot that was used or promised before",
    WRONG_TWO_ACCEPTS: "two values were proposed for one instance under one ballot",
    WRONG_TWO_VALUES: "two values were chosen for one instance, or one chunk for two instances",
    WRONG_NOT_CHOSEN: "a value without a durable majority under one ballot was treated as chosen",
    WRONG_REFUSED: "a chunk was chosen after it had been reported as certainly not executed",
    WRONG_AHEAD: "a value was accepted at an instance whose voters are not settled",
    WRONG_UNPROMISED: "a ballot was used without a durable majority of promises",
    WRONG_LEFT: "new voters chose a value, and no majority of them knows all earlier ones",
    WRONG_STALE: "a read misses a value that was delivered before the read arrived",
    WRONG_UNCONFIRMED: "a read was confirmed without a majority of the old and of the new voters",
    WRONG_NO_VOTE: "a node without a vote confirmed a round of heartbeats, or its own question",
    WRONG_NO_TIMER: "a read waits, and no timer repeats its question",
    WRONG_DEPOSED: "a question was answered without a round, although its sender or the leader had promised a higher ballot",
}
SHORTCUTS = {
    SHORTCUT_ANY: "any",
    SHORTCUT_IN_CHANGE: "in a change",          # a change of the voters is pending
    SHORTCUT_NEW_VOTER: "new voter",            # a change has made the sender a voter
    SHORTCUT_NEW_DISK: "new disk",              # the sender is a second incarnation
    SHORTCUT_RESTARTED: "restarted",            # the question before came from another start of the sender
    SHORTCUT_OLD_PROMISE: "old promise",        # the question names a ballot below the leader's
    SHORTCUT_SHARED: "shared",                  # the answer also serves an earlier read
    SHORTCUT_REPEATED: "repeated",              # the question has arrived before
}


cdef class ModelChecker:
    """One search. Each call of run() continues it. See explore.py."""
    cdef Search *search

    def __cinit__(self, *, uint32_t window, uint32_t instances, uint32_t carried, elections, values, expiries, crashes,
                  uint32_t all_crashes, uint32_t voters, uint64_t alpha, changes, losses, bint tables,
                  reads, uint32_t partitioned, bint quiet, bint plain=False):
        cdef Search *s = <Search *>xzalloc(sizeof(Search))
        cdef uint32_t nodes[3]
        cdef uint32_t i, k
        cdef Node node
        self.search = s
        s.scope.window, s.scope.instances, s.scope.carried = window, instances, carried
        s.scope.all_crashes, s.scope.partitioned, s.scope.quiet, s.scope.plain = all_crashes, partitioned, quiet, plain
        s.scope.voters, s.scope.alpha, s.scope.tables = voters, alpha, tables
        s.scope.moves = any(changes) or voters != (1 << NODES) - 1
        s.scope.alone = voters if popcount(voters) == 1 else 0
        for i in range(NODES):
            s.scope.elections[i], s.scope.values[i] = elections[i], values[i]
            s.scope.expiries[i], s.scope.crashes[i] = expiries[i], crashes[i]
            s.scope.losses[i], s.scope.reads[i] = min(losses[i], 1), min(reads[i], READS)
            s.scope.changes[i] = min(len(changes[i]), CHANGES)
            for k in range(s.scope.changes[i]):
                s.scope.wanted[i][k] = changes[i][k]
                if popcount(s.scope.wanted[i][k] & 0xFF) == 1:
                    s.scope.alone |= s.scope.wanted[i][k] & 0xFF
        book_init(&s.book)
        s.book.reads = any(reads)
        strings_init(&s.locals)
        strings_init(&s.nodes)
        map_init(&s.steps)
        map_init(&s.lists)
        map_init(&s.results)
        map_init(&s.elected)
        s.mask = 1023
        s.places = <uint64_t *>xzalloc((s.mask + 1) * sizeof(uint64_t))
        for i in range(NODES):
            host_init(&s.hosts[i], &s.book, &s.scope, i)
            memset(&node, 0, sizeof(Node))
            node.local = _save(s, &s.hosts[i])
            nodes[i] = strings_number(&s.nodes, &node, sizeof(Node))
        _reach(s, nodes, NOTHING, 0)
        s.level_end = 1

    def __dealloc__(self):
        cdef Search *s = self.search
        cdef uint32_t i
        if s == NULL:
            return
        for i in range(NODES):
            host_free(&s.hosts[i])
        book_free(&s.book)
        strings_free(&s.locals)
        strings_free(&s.nodes)
        map_free(&s.steps)
        map_free(&s.lists)
        map_free(&s.results)
        map_free(&s.elected)
        free(s.about)
        free(s.outcomes)
        free(s.list)
        free(s.states)
        free(s.places)
        free(s)

    def run(self, uint32_t states):
        """Expands this many states. Returns True if all are expanded or a violation was found."""
        cdef bint done
        with nogil:
            done = _run(self.search, states)
        if self.search.book.full:
            raise OverflowError("the scope is too wide for the model checker's tables")
        return done

    def counts(self):
        cdef Search *s = self.search
        return {
            "states": s.count, "waiting": s.count - s.next, "transitions": s.transitions, "steps": s.outcome_count,
            "chosen": s.chosen, "filled": s.filled, "outcomes": s.results.count, "rivals": s.rivals, "moved": s.moved,
            "changes": s.changes, "leaders": s.elected.count, "choices": bin(s.facts).count("1"), "depth": s.depth,
            "frames": s.book.known, "covered": max(s.hosts[0].covered, s.hosts[1].covered, s.hosts[2].covered),
        }

    def shortcuts(self):
        cdef Host *h = self.search.hosts
        counts = {name: h[0].shortcuts[i] + h[1].shortcuts[i] + h[2].shortcuts[i] for i, name in SHORTCUTS.items()}
        return {name: count for name, count in counts.items() if count}

    def wrong(self):
        """The violation that was found, or None.

        A broken invariant does not end the search, and counts last. So the mutants test the model checker's own checks.
        """
        cdef Host *h
        for i in range(NODES if self.search.wrong == RIGHT else 0):
            h = &self.search.hosts[i]
            if h.core.broken != NULL or h.disk.broken != NULL:
                return f"the invariant {(h.core.broken if h.core.broken != NULL else h.disk.broken).decode()} is broken"
        return WRONGS[self.search.wrong]

    def _frame(self, uint32_t message):
        cdef const unsigned char *data = strings_data(&self.search.book.messages, message)
        return (<const char *>data)[8:strings_size(&self.search.book.messages, message)]

    def _frames(self, uint32_t before, uint32_t after):
        """The frames that a node has sent in the second state but not in the first: [(receiver, frame)]."""
        cdef Search *s = self.search
        cdef Node old = _node(s, before), new = _node(s, after)
        cdef uint32_t to, i
        cdef const uint16_t *sent
        result = []
        for to in range(NODES):
            sent = <const uint16_t *>strings_data(&s.book.sets, old.sent[to])
            had = {sent[i] for i in range(strings_size(&s.book.sets, old.sent[to]) // 2)}
            sent = <const uint16_t *>strings_data(&s.book.sets, new.sent[to])
            more = [sent[i] for i in range(strings_size(&s.book.sets, new.sent[to]) // 2) if sent[i] not in had]
            result += [(to, self._frame(message)) for message in more]
        return result

    def _known(self, uint32_t node):
        cdef Search *s = self.search
        cdef uint64_t facts = s.about[_node(s, node).local].facts
        cdef uint32_t i, number
        cdef const unsigned char *value
        result = {}
        for i in range(s.book.fact_count):
            if facts >> i & 1:
                number = s.book.facts[i].value
                value = strings_data(&s.book.values, number)
                result[s.book.facts[i].instance] = (<const char *>value)[:strings_size(&s.book.values, number)]
        return result

    def schedule(self):
        """The shortest schedule that leads to the violation.

        Each step is a tuple of:

        - the id of the node, the name of the event and the number k of the event (see Event in _local.pxd);
        - the received frame or None, and the sent frames as [(receiver, frame)];
        - the values that the node now knows to be chosen, but did not know before, as {instance: value with its head};
        - whether the node is leader after the event.
        """
        cdef Search *s = self.search
        cdef uint32_t state = s.wrong_state, event, who, before, after
        cdef int wrong = 0
        steps = []
        if s.wrong == RIGHT:
            return []
        if s.wrong_event != NOTHING:
            before = s.states[state].nodes[s.wrong_event >> 24]
            after = _after(s, before, s.wrong_event & 0xFFFFFF, &wrong)
            if wrong == RIGHT and not s.scope.alone & bit(s.wrong_event >> 24):
                after = _drained(s, after, &wrong)
            steps.append((s.wrong_event, before, after))
        while state != 0:
            who = s.states[state].event >> 24
            steps.append((s.states[state].event, s.states[s.states[state].parent].nodes[who],
                          s.states[state].nodes[who]))
            state = s.states[state].parent
        result = []
        for event, before, after in reversed(steps):
            who, event = event >> 24, event & 0xFFFFFF
            known = self._known(before)
            told = {at: value for at, value in self._known(after).items() if known.get(at) != value}
            name, first = "receive", event
            kinds = (("read", EVENT_READ), ("lose", EVENT_LOSE), ("change", EVENT_CHANGE), ("expire", EVENT_EXPIRE),
                     ("submit", EVENT_SUBMIT), ("stand", EVENT_STAND), ("crash", EVENT_CRASH),
                     ("durable", EVENT_DURABLE), ("receive", 0))
            for name, first in kinds:  # no-cython-lint: the name is used after the loop
                if event >= first:
                    break
            frame = self._frame(event) if event < FIRST_EVENT else None
            result.append((who + 1, name, event - first, frame,
                           [(to + 1, sent) for to, sent in self._frames(before, after)],
                           told, s.about[_node(s, after).local].role == ROLE_LEADER))
        return result
