// A node of dragonboat that syncs every write. One group uses the Tan log. Many groups share one Pebble log,
// because Tan syncs a file for each group.
package main

import (
	"fmt"
	"io"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/plugin/tan"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"peers/driver"
)

// Groups whose ids are multiples of this number share one worker and one log, and so their syncs.
const stride = 16

// echo returns the length of each value. It is a "concurrent" state machine, because those get values in batches.
type echo struct{}

func (echo) Update(entries []sm.Entry) ([]sm.Entry, error) {
	for i := range entries {
		entries[i].Result.Value = uint64(len(entries[i].Cmd))
	}
	return entries, nil
}
func (echo) Lookup(any) (any, error)       { return nil, nil }
func (echo) PrepareSnapshot() (any, error) { return nil, nil }
func (echo) SaveSnapshot(any, io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}
func (echo) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error { return nil }
func (echo) Close() error                                                            { return nil }

func open(options driver.Options) driver.Node {
	expert := config.GetDefaultExpertConfig()
	tick, election := uint64(50), uint64(14)
	if options.Groups > 1 {
		tick, election = 300, 10 // each group sends its own heartbeats
	} else {
		expert.LogDBFactory = tan.Factory
	}
	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    options.Data,
		RaftAddress:    options.Cluster[options.NodeID],
		RTTMillisecond: tick,
		Expert:         expert,
	})
	driver.Check(err)
	var sessions []*client.Session
	var users []dragonboat.INodeUser
	for group := range max(options.Groups, 1) {
		shard := uint64(group+1) * stride
		driver.Check(host.StartConcurrentReplica(
			options.Cluster, false,
			func(uint64, uint64) sm.IConcurrentStateMachine { return echo{} },
			config.Config{ShardID: shard, ReplicaID: options.NodeID, HeartbeatRTT: 1, ElectionRTT: election, PreVote: true},
		))
		// This handle saves the look-up of the group, and the context that each call of SyncPropose needs.
		user, err := host.GetNodeUser(shard)
		driver.Check(err)
		sessions, users = append(sessions, host.GetNoOPSession(shard)), append(users, user)
	}
	return driver.Node{
		// The leader of the last group, once each group has one.
		Leader: func() (leader uint64) {
			for _, session := range sessions {
				leader, _, _, err = host.GetLeaderID(session.ShardID)
				driver.Check(err)
				if leader == 0 {
					break
				}
			}
			return leader
		},
		Propose: func(caller int, value []byte) error {
			group := caller % len(users)
			request, err := users[group].Propose(sessions[group], value, driver.Timeout)
			if err != nil {
				return err
			}
			defer request.Release()
			if result := <-request.AppliedC(); !result.Completed() {
				return fmt.Errorf("a proposal failed: timeout %t, dropped %t", result.Timeout(), result.Dropped())
			}
			return nil
		},
	}
}

func main() { driver.Run(open) }
