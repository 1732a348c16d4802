package rounds

import (
	"errors"
	"slices"
	"strings"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
)

// This file reads the pages of collections from the cluster.

const (
	// maxSharedPages is the number of pages after which no further batch joins a shared read.
	maxSharedPages = 256
	// maxPastReads limits concurrent reads at a past revision, each of which returns one page.
	maxPastReads = 16
)

// These errors end an execution without failing its program.
var (
	errPagesMissing  = errors.New("the program waits for pages")
	errStaleSnapshot = errors.New("the program needs a later snapshot")
)

// LoadPages implements [executor.Source].
func (x *execution) LoadPages(folder redisformat.Folder, refs []collection.Ref) []*collection.Page {
	r := x.round
	reads := make([]pageRead, len(refs))
	for i, ref := range refs {
		reads[i].PageID = executor.PageID{Folder: folder, ID: ref.ID, Name: ref.Name}
	}

	if r.pageQueue.isOpen {
		r.pageQueue.add(reads)
		x.Abort(errPagesMissing)
	} else {
		r.pageQueue.hasMissed = true
		x.readLate(func() error { return r.snapshot.readPages(reads) })
	}

	pages := make([]*collection.Page, len(reads))
	for i, read := range reads {
		pages[i] = read.page
	}
	if r.snapshot.sawRename && (pages[0] == nil || !refs[0].Matches(pages[0])) {
		x.Abort(errStaleSnapshot)
	}
	return pages
}

// pageRead is a request for a page, and its result.
type pageRead struct {
	executor.PageID
	page *collection.Page // nil if it is missing
}

// readPages performs reads, and caches the pages.
func (s *snapshot) readPages(reads []pageRead) error {
	ops := make([]kv.Op, len(reads))
	for i, r := range reads {
		ops[i] = kv.Op{Kind: kv.OpRange, Key: r.Key()}
	}

	res, err := s.read(nil, ops...)
	if problem.CodeOf(err) == problem.TooLarge && len(reads) > 1 { // The others are read when they are needed.
		return s.readPages(reads[:len(reads)/2])
	}
	if err != nil {
		return err
	}

	var missing []*pageRead
	for i := range reads {
		if s.addPage(&reads[i], res.Op(i).Entries); reads[i].page == nil {
			missing = append(missing, &reads[i])
		}
	}

	for chunk := range slices.Chunk(missing, maxPastReads) {
		if err := s.readPastPages(chunk); err != nil {
			return err
		}
	}
	return nil
}

func (s *snapshot) addPage(r *pageRead, entries []*kv.Entry) {
	if len(entries) > 0 {
		r.page = s.runner.pages.Add(r.PageID, strings.Clone(entries[0].Value)) // The original would pin the response.
	}
}

// readPastPages reads pages at the revision of their root. Another proxy has usually replaced them since, and starting
// over could starve a long read.
func (s *snapshot) readPastPages(reads []*pageRead) error {
	requests := make([]kv.RangeRequest, len(reads))
	for i, r := range reads {
		requests[i] = kv.RangeRequest{Map: s.mapID, Key: r.Key(), At: s.rootRevisions[r.ID]}
	}

	entries, err := s.readPast(requests)
	for i, entry := range entries {
		if entry != nil {
			s.addPage(reads[i], entries[i:i+1])
		}
	}
	return err
}

// prefetchPages reads the pages of the first plain reads together, and returns how many it has tried. A pipeline of lookups
// in a large collection would otherwise take a round trip for each. It finds the pages by running the programs, once for
// each level of their trees, and discards the results.
func (r *round) prefetchPages(programs []*Program) (tried int) {
	const maxLevels, maxSteps = 4, 2_000_000

	q := &r.pageQueue
	q.hasMissed = false
	if q.isOpen || len(programs) == 1 || r.lane != retry.OrdinaryLane {
		return 0
	}

	programs = programs[:min(len(programs), maxSharedPages)]
	for range maxLevels {
		first := len(r.Undo)
		var steps int64
		for tried = 0; tried < len(programs) && steps < maxSteps && len(q.reads) < maxSharedPages; tried++ {
			if p := programs[tried]; !p.hasFailed && !p.IsTransaction && !p.MayReadUndeclared() && len(p.Calls[0].Keys()) > 0 {
				q.isOpen = true
				x := r.newExecution(&Program{Calls: p.Calls})
				x.Limits.Steps = maxSteps
				x.Run()
				steps += x.Steps
			}
		}

		q.isOpen = false
		r.Undo.RollBack(first)
		if len(q.reads) == 0 {
			break
		}
		q.flush(&r.snapshot)
		programs = programs[:tried]
	}
	return tried
}

// pageQueue collects the pages that a round's batches lack, so that they share one read.
type pageQueue struct {
	isOpen    bool // the running batch adds its missing pages, instead of reading them
	reads     []pageRead
	hasMissed bool // a program has read its own pages since the last call of [round.prefetchPages]
}

// admit opens the queue to the next batch if that may wait, and the queue is not full. Otherwise it closes it.
func (q *pageQueue) admit(mayWait bool) { q.isOpen = mayWait && len(q.reads) < maxSharedPages }

func (q *pageQueue) add(reads []pageRead) { q.reads = append(q.reads, reads...) }

// flush performs one read for all batches that wait for pages. They report any failure when they run again.
func (q *pageQueue) flush(s *snapshot) {
	isListed := map[executor.PageID]bool{}
	distinct := slices.DeleteFunc(q.reads, func(r pageRead) bool {
		isRepeated := isListed[r.PageID]
		isListed[r.PageID] = true
		return isRepeated
	})

	q.reads = nil
	_ = s.readPages(distinct)
}
