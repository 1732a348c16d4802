package protocol

// VIP is the state of the virtual address at a node that runs with --vip. It is zero at other nodes.
type VIP struct {
	Address string       `json:"address"` // without a port
	State   AddressState `json:"state,omitempty"`
	// Usable means that the node could hold the address now: it has the rights, the interface and a carrier. Until the
	// node's first check has ended, neither Usable nor Trouble is set.
	Usable bool `json:"usable,omitempty"`
	// Fault says why the node cannot use the address. It is cut to about [MaxFaultLength] bytes.
	Fault string `json:"trouble,omitempty"`
	// Unanswered means that this node is a standby, and its last [UnreachableAfter] requests to the address got no answer
	// although the primary holds it. The fault may be at either node, so no rule uses this.
	Unanswered bool `json:"unanswered,omitempty"`
}

// AddressState is what a node does with its virtual address.
type AddressState string

// The states of a virtual address at a node.
const (
	AddressAbsent    AddressState = ""
	AddressAwaited   AddressState = "awaited" // the node is the primary, and waits until no other node has it
	AddressHeld      AddressState = "held"
	AddressReleasing AddressState = "releasing" // the node still has it, and drains its connections
)
