package driver

import (
	"crypto/rand"
	"sync"
	"time"
)

// A load of benchmarks/harness/paced.py, which explains the fields.
type pacedLoad struct {
	Callers, Size  int
	Seconds, Every float64
}

// As PAUSE in paced.py.
const pauseAfterError = 0.05

// runPaced runs loads at the same time, and returns the calls of each.
func runPaced(node Node, loads []pacedLoad) [][][]any {
	found := make([][][]any, len(loads))
	var lock sync.Mutex
	var callers sync.WaitGroup
	start := time.Now()
	for index, load := range loads {
		for number := range load.Callers {
			callers.Go(func() {
				sleep(load.Every * float64(number) / float64(load.Callers))
				for again := true; again; again = time.Since(start).Seconds() < load.Seconds {
					call := node.Read
					if load.Size > 0 {
						value := make([]byte, load.Size)
						rand.Read(value)
						call = func() error { return node.Propose(number, value) }
					}
					began := time.Now()
					good := call() == nil
					seconds := time.Since(began).Seconds()
					lock.Lock()
					found[index] = append(found[index], []any{time.Since(start).Seconds(), seconds, good})
					lock.Unlock()
					pause := load.Every - seconds
					if !good {
						pause = max(pause, pauseAfterError)
					}
					sleep(pause)
				}
			})
		}
	}
	callers.Wait()
	return found
}
