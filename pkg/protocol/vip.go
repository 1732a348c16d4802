package protocol

// VIP is the state of the virtual IP on a node started with --vip. It is the zero value on other nodes.
type VIP struct {
	Address string   `json:"address"` // without a port
	State   VIPState `json:"state,omitempty"`
	// Usable is set if the node could currently acquire the address: it has the required privileges, the interface
	// exists and the link is up. Neither Usable nor Fault is set until the first check completes.
	Usable bool `json:"usable,omitempty"`
	// Fault explains why the node cannot use the address. It is truncated to about [MaxFaultLength] bytes.
	Fault string `json:"fault,omitempty"`
	// ProbeFailed is set on a standby whose last [UnreachableAfter] requests to the address received no response even
	// though the primary holds it. Either node could be at fault, so no failover rule uses this field.
	ProbeFailed bool `json:"probe_failed,omitempty"`
}

// VIPState is the ownership state of the virtual IP on a node.
type VIPState string

// Virtual IP states.
const (
	VIPAbsent    VIPState = ""
	VIPPending   VIPState = "awaited" // the node is primary and waiting for other nodes to release it
	VIPHeld      VIPState = "held"
	VIPReleasing VIPState = "releasing" // still held while connections drain
)
