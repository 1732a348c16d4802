package executor

import (
	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/presence"
)

// Workspace holds the private copies of keys on which programs run one after another, so that each sees the writes of those
// before it. It is not safe for concurrent use.
type Workspace struct {
	Pages    *PageCache
	Owner    uint64 // separates its pages from those of other maps in the cache
	Geometry collection.Geometry
	Log      zerolog.Logger
	Differ   *kv.Differ // makes the patches of the writes, or is nil for whole values

	Revision kv.Revision      // at which the first items were read
	Items    map[string]*Item // added by the [Source]
	Undo     UndoLog

	largeString assembledString
}

// NewExecution prepares a run of p.
func (w *Workspace) NewExecution(p *Program, o Options) *Execution {
	return &Execution{Options: o, workspace: w, program: p}
}

// Source is where one execution gets its data. A method that fails calls [Execution.Abort], and its result is then ignored.
type Source interface {
	// Load adds the missing items for the keys of a data command to the workspace. release, unless it is nil, is called once
	// the command has returned.
	Load(c *Call) (release func())
	// LoadTTL completes an item that was loaded with [Stored.Expires], but without its TTL.
	LoadTTL(it *Item)
	// LoadPages returns the pages of a database, with nil for those that are missing. Only the first is needed at once, so
	// the source may skip the others. It should add them to [Workspace.Pages].
	LoadPages(folder redisformat.Folder, refs []collection.Ref) []*collection.Page
	// List returns stored keys. The executor adds the changes of the workspace.
	List(l Listing) KeyPage
	// Holds reports whether the map's history satisfies all the conditions.
	Holds(conditions []kv.Cond) bool
	// Peers returns the records of the proxies other than the client's.
	Peers() *presence.Peers
	// BeginLarge is called before a large value is read or written.
	BeginLarge()
}
