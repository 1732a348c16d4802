package quota

// LargeMemory is the memory from which only the shares for maps and for the heap still grow, in bytes.
const LargeMemory int64 = 4 << 30

// Budgets is the division of a process's memory, in bytes. These are limits: nothing is set aside in advance.
//
//	share     rule                              256 MiB  512 MiB    1 GiB    4 GiB   16 GiB
//	Heap      15/16, less 32 MiB                    208      448      928    3,808   15,328
//	Requests  1/4, from 64 to 192 MiB                64      128      192      192      192
//	History   1/16, up to 256 MiB                    16       32       64      256      256
//	Answers   1/32                                    8       16       32        -        -
//	Buffers   1/64                                    4        8       16        -        -
//	Maps      a third of the rest of the heap        28       66      165      885    4,725
//
// The table is in MiB. For the rest of the heap, the history is subtracted twice, and the buffers five times. The maps
// get a third of that rest, because they can take three times their size. A node has two states of a map while it
// receives a snapshot, while it sends or writes one under load, and during a restore. The third part is for the trees
// and for garbage.
//
// A monitor has only requests. Raft's log and snapshots are on its disk, and the limits of the registry bound them.
type Budgets struct {
	// Heap is the limit for the garbage collector. The rest is for the program's code and for the kernel.
	Heap int64
	// Requests is for all clients together. [LimitsFor] also derives the numbers of connections and calls.
	Requests int64
	// History is for the earlier revisions of all maps.
	History int64
	// Dedup is for the stored answers of all maps. With 0, only the limit for each map applies. Their budget is at
	// least 16 MiB, but most answers take less than half of what they count.
	Dedup int64
	// Buffers is for each of five kinds of buffers, for all maps together: recent records, uncommitted records, records
	// on their way to a standby, the names of deleted keys, and states for long reads. A standby may be sent twice as
	// much, because it has no recent records. With 0, only the limits for each map apply.
	Buffers int64
	// Maps is for the keys, values and leases of all maps.
	Maps int64
}

// BudgetsOf divides the memory that a process may use, which is given in bytes.
func BudgetsOf(memory int64) Budgets {
	const bufferKinds = 5
	scaled := min(memory, LargeMemory)
	s := Budgets{
		Heap:     max(memory-memory/16-(32<<20), memory/2),
		Requests: LimitsFor(memory, 0).Clients[Bytes],
		History:  scaled / 16,
		Dedup:    scaled / 32,
		Buffers:  scaled / 64,
	}
	rest := s.Heap - s.Requests - 2*s.History - s.Dedup - bufferKinds*s.Buffers
	s.Maps = max(rest/3, memory/16)
	if memory >= LargeMemory {
		s.Dedup, s.Buffers = 0, 0
	}
	return s
}
