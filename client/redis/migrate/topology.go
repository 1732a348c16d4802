package migrate

import (
	"cmp"
	"context"
	"fmt"

	redigo "github.com/gomodule/redigo/redis"
)

// topology describes a server's place in its deployment, which decides whether it has all the data.
type topology struct {
	isCluster, isSentinel, isReplica bool
}

// readTopology asks HELLO, which needs no permission, unlike INFO. Redis before 6 has only INFO.
func (s *server) readTopology(ctx context.Context) (topology, error) {
	hello, err := s.do(ctx, "HELLO", 2)
	if err != nil && !isRejection(err) {
		return topology{}, err
	}

	mode, _ := redigo.String(field(hello, "mode"), nil)
	mode = cmp.Or(mode, s.info["redis_mode"])
	role, _ := redigo.String(field(hello, "role"), nil)
	return topology{
		isCluster:  mode == "cluster" || s.info["cluster_enabled"] == "1",
		isSentinel: mode == "sentinel",
		isReplica:  role == "replica" || s.info["role"] == "slave",
	}, nil
}

// checkHasData returns an error if the server has no data, or if info does not show that a replica's is current.
func (s *server) checkHasData(info map[string]string) error {
	switch link := info["master_link_status"]; {
	case s.isSentinel:
		return fmt.Errorf("%s is a Sentinel, which has no data: use the address of its primary, "+
			"which SENTINEL GET-MASTER-ADDR-BY-NAME returns", s)
	case s.isReplica && link == "":
		return fmt.Errorf("%s is a replica, and INFO does not show whether it is current: "+
			"use its primary, or a user that may run INFO", s)
	case s.isReplica && link != "up":
		return fmt.Errorf("%s is a replica whose link to its primary is down, so it may lack writes: "+
			"use its primary, or if that is lost, promote the replica with REPLICAOF NO ONE", s)
	}
	return nil
}

// checkStandalone returns an error if the server has only a part of its deployment's keys.
func (s *server) checkStandalone() error {
	if s.isCluster {
		return fmt.Errorf("%s is a node of a Redis Cluster: only standalone servers are supported", s)
	}
	return nil
}
