// An embedded node of etcd, which syncs its log. The clients call the server directly, so they pay nothing for gRPC.
package main

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"

	"peers/driver"
)

func open(options driver.Options) driver.Node {
	var members []string
	for id, address := range options.Cluster {
		members = append(members, fmt.Sprintf("%d=http://%s", id, address))
	}
	config := embed.NewConfig()
	config.Name = fmt.Sprint(options.NodeID)
	config.Dir = options.Data
	config.InitialCluster = strings.Join(members, ",")
	config.AdvertisePeerUrls = []url.URL{{Scheme: "http", Host: options.Cluster[options.NodeID]}}
	config.ListenPeerUrls = []url.URL{{Scheme: "http", Host: cmp.Or(options.Bind, options.Cluster[options.NodeID])}}
	config.ListenClientUrls = nil
	config.LogLevel = "error"
	config.QuotaBackendBytes = 8 << 30
	config.SnapshotCount = 1 << 40 // the other systems make no snapshots either
	etcd, err := embed.StartEtcd(config)
	driver.Check(err)
	server := etcd.Server
	<-server.ReadyNotify()
	return driver.Node{
		Leader: func() uint64 {
			member := server.Cluster().Member(server.Leader())
			if member == nil {
				return 0
			}
			id, err := strconv.ParseUint(member.Name, 10, 64)
			driver.Check(err)
			return id
		},
		Propose: func(client int, value []byte) error {
			_, err := server.Put(context.Background(), &etcdserverpb.PutRequest{Key: []byte(strconv.Itoa(client)), Value: value})
			return err
		},
		Read: func() error {
			limited, cancel := context.WithTimeout(context.Background(), driver.Timeout)
			defer cancel()
			_, err := server.Range(limited, &etcdserverpb.RangeRequest{Key: []byte("absent")})
			return err
		},
		Term: server.Term,
	}
}

func main() { driver.Run(open) }
