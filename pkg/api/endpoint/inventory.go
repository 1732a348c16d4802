package endpoint

import (
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// BuildInventory returns the inventory for a backup. It uses only the cluster ID, settings, users, nodes and maps in reg.
func BuildInventory(reg registry.Registry) wire.Inventory {
	out := wire.Inventory{Cluster: reg.Cluster, Metadata: registry.BackupMetadata(reg), Addresses: map[string]string{}}
	nodes := map[protocol.UUID]registry.NodeEntry{}
	for _, n := range reg.Nodes {
		nodes[n.UUID] = n
	}
	for id, config := range reg.Maps {
		out.Restoring = out.Restoring || config.Name == wire.ProgressMap
		if config.Hidden || config.Name == wire.ProgressMap {
			continue
		}
		source := wire.MapSource{Map: id, Name: config.Name, Primary: nodes[config.Primary.UUID].Name, Limit: config.Limit}
		for _, u := range config.InSync {
			if u != config.Primary.UUID {
				source.Standbys = append(source.Standbys, config.Addresses[u])
			}
		}
		for u, n := range nodes {
			if config.WantsReplica(u) {
				source.Replicas = append(source.Replicas, n.Name)
				out.Addresses[n.Name] = n.Address
			}
		}
		slices.Sort(source.Replicas)
		out.Maps = append(out.Maps, source)
	}
	slices.SortFunc(out.Maps, func(a, b wire.MapSource) int { return strings.Compare(a.Name, b.Name) })
	return out
}
