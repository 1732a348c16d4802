package wire

import (
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
)

// VirtualAddress is what a node with -virtual-address says about it.
type VirtualAddress struct {
	Address string       `json:"address"` // without a port
	State   AddressState `json:"state,omitempty"`
	// Trouble is why the node cannot use the address, in about [protocol.MaxTrouble] bytes at most.
	Trouble string `json:"trouble,omitempty"`
}

// AddressState is what a node does with its virtual address.
type AddressState string

// The states of a virtual address at a node.
const (
	AddressAbsent    AddressState = ""
	AddressAwaited   AddressState = "awaited" // the node is the primary, and waits until no other has it
	AddressHeld      AddressState = "held"
	AddressReleasing AddressState = "releasing" // open requests finish
)

// HeldAddress returns the virtual address that the node has now, or "".
func (n NodeView) HeldAddress() string {
	if v := n.VirtualAddress; v.State == AddressHeld || v.State == AddressReleasing {
		return v.Address
	}
	return ""
}

// AddressHolders says which node has the virtual address; "" if the cluster has none.
func (c Cluster) AddressHolders() string {
	var held []string
	address := ""
	for _, n := range c.Nodes {
		if n.VirtualAddress.Address != "" {
			address = n.VirtualAddress.Address
		}
		if n.HeldAddress() != "" {
			held = append(held, n.Name+" has the virtual address "+n.HeldAddress())
		}
	}
	if len(held) == 0 && address != "" {
		return "no node is known to have the virtual address " + address
	}
	return strings.Join(held, "; ")
}

// AddressProblems says which nodes could not take the virtual address, and what to do about it.
func (c Cluster) AddressProblems() (all []string) {
	first := slices.IndexFunc(c.Nodes, func(n NodeView) bool { return n.VirtualAddress.Address != "" })
	if first < 0 {
		return nil
	}
	name, address := c.Nodes[first].Name, c.Nodes[first].VirtualAddress.Address
	for _, n := range c.Nodes {
		switch v := n.VirtualAddress; {
		case n.State == protocol.StateUnreachable || n.Removed:
		case v.Trouble != "":
			all = append(all, fmt.Sprintf("%s cannot use the virtual address %s: %s", n.Name, v.Address, v.Trouble))
		case v.Address != address && (v.Address != "" || c.mayLeadDefault(n)):
			all = append(all, fmt.Sprintf("%s would not take the virtual address %s of %s: start it with the same -virtual-address", n.Name, address, name))
		}
	}
	return all
}

// mayLeadDefault returns true if a node is the primary of the default map, or could take over now.
func (c Cluster) mayLeadDefault(n NodeView) bool {
	return slices.ContainsFunc(c.Maps, func(m MapView) bool { return m.Map == protocol.DefaultMap && slices.Contains(m.InSync, n.Name) })
}
