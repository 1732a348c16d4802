package registry

import (
	"fmt"
	"time"

	"understudy.example/pkg/protocol"
)

// Hold names a refused node that has taken part in an epoch. The registry of its map may have
// been lost. Without a hold, clients could find an empty map as soon as that node is down.
type Hold struct {
	Node    string `json:"node"`
	Cluster string `json:"cluster"`
}

func (c Hold) apply(g Registry, at time.Time) (Registry, error) {
	if g.InUse() || g.Held != nil {
		return g, nil
	}
	g.Held = &c
	return g.note(HistoryEvent{Kind: "birth-held", Node: c.Node, Detail: c.Detail()}, at), nil
}

// Detail says what the operator can do.
func (c Hold) Detail() string {
	return fmt.Sprintf("%s of cluster %s has data, and this registry may have taken the place of its own: have it rebuilt from the nodes with client -adopt, or begin with an empty map with client -create-map %s",
		c.Node, c.Cluster, protocol.DefaultMapName)
}
