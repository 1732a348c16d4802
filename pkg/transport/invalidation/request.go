package invalidation

import "understudy.example/pkg/protocol"

// Path is where a proxy posts a [Request] to the node on its machine, which responds with an [Address].
const Path = "/v1/invalidation-table"

// Request asks for a replica's table, which the node creates if necessary. A proxy repeats it while it serves reads.
type Request struct {
	Map protocol.MapID `json:"map"`
	// Machine is the proxy's [SharedMemory.Machine]. The node rejects any but its own.
	Machine string `json:"machine"`
	// Hits is the number of reads that the proxy has served since its last request. The node counts them as its own.
	Hits uint32 `json:"hits,omitempty"`
}

// Address identifies a table.
type Address struct {
	Node    string `json:"node"`
	Segment int    `json:"segment"`
	// Token is random, and is also stored in the table, because the IDs of segments are reused.
	Token uint64 `json:"token"`
	// Seed is that of the keys' hashes. It is not stored in the table, which all local users can read.
	Seed uint64 `json:"seed"`
}
