// A node of dragonboat with one Raft group and the Tan log, which syncs every write.
package main

import (
	"fmt"
	"io"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/plugin/tan"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"peers/driver"
)

const shard = 1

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
	expert.LogDBFactory = tan.Factory
	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    options.Data,
		RaftAddress:    options.Cluster[options.NodeID],
		RTTMillisecond: 50,
		Expert:         expert,
	})
	driver.Check(err)
	driver.Check(host.StartConcurrentReplica(
		options.Cluster, false,
		func(uint64, uint64) sm.IConcurrentStateMachine { return echo{} },
		config.Config{ShardID: shard, ReplicaID: options.NodeID, HeartbeatRTT: 1, ElectionRTT: 14, PreVote: true},
	))
	session := host.GetNoOPSession(shard)
	// This handle saves the look-up of the group, and the context that each call of SyncPropose needs.
	user, err := host.GetNodeUser(shard)
	driver.Check(err)
	return driver.Node{
		Leader: func() uint64 {
			leader, _, _, err := host.GetLeaderID(shard)
			driver.Check(err)
			return leader
		},
		Propose: func(_ int, value []byte) error {
			request, err := user.Propose(session, value, driver.Timeout)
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
