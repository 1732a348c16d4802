package executor

import (
	"iter"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// Call is a command with its arguments. Each execution passes its own copy to [Command.Run].
type Call struct {
	Command *Command
	Args    []string // including the name
	// Items has an item for each key in Args while the command runs. A repeated key has the same item.
	Items []*Item

	database Database
	keys     []string   // as stored
	reply    resp.Reply // if not nil, the call only returns it

	hasLargeArgument bool
	isInvoked        bool // by a script
	hasOpened        bool // it has called [Call.Open]

	execution *Execution            // nil outside a program
	listAlone func(Listing) KeyPage // replaces execution for [Call.List]
	evictions []Eviction            // applied only if the command returns
	events    []itemEvent           // likewise
	heldBytes int
}

// NewCall returns the call of cmd in a database, or a [resp.Failure] if a key is invalid. args must have
// the command's arity.
func NewCall(cmd *Command, args []string, db Database) (Call, resp.Reply) {
	c := Call{Command: cmd, Args: args, database: db, hasLargeArgument: slices.ContainsFunc(args, IsLarge)}
	if cmd.Keys == nil {
		return c, nil
	}

	if cmd.OnlyReads != nil && cmd.OnlyReads(args) {
		c.Command = new(*cmd)
		c.Command.ReadOnly = true
	}

	names := cmd.Keys(args)
	if cmd.IsScript {
		// Libraries pass placeholders and other data in KEYS, so an invalid name is an error only if the script uses it.
		names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return db.CheckName(name) != nil })
	}

	keys, err := c.keysOf(names)
	if err != nil {
		return c, resp.ReplyForError(err)
	}
	c.keys = keys
	return c, nil
}

// FixedCall returns a call that only returns r. It stands for a command of a transaction whose reply is already known.
func FixedCall(cmd *Command, r resp.Reply) Call { return Call{Command: cmd, reply: r} }

// Keys returns the call's keys as they are stored. The caller must not modify them.
func (c *Call) Keys() []string { return c.keys }

// HasLargeArgument reports whether an argument exceeds one stored key.
func (c *Call) HasLargeArgument() bool { return c.hasLargeArgument }

// RunAlone executes a command without [Command.Keys] outside any program. Of its call's methods, the command may use only
// [Call.Database] and [Call.List], which calls list.
func RunAlone(cmd *Command, args []string, db Database, list func(Listing) KeyPage) resp.Reply {
	return (&Call{Command: cmd, Args: args, database: db, listAlone: list}).run()
}

// ExistenceOnly reports whether the call needs to know only whether its keys exist.
func (c *Call) ExistenceOnly() (only bool) {
	if c.Command.ExistenceOnly == nil {
		return false
	}

	rejection := catch(func() { only = c.Command.ExistenceOnly(c.Args) })
	return only || rejection != nil // A rejected command reads nothing.
}

// Translate returns the native form of the call, or nil. It leaves a bad argument for [Command.Run] to report.
func (c *Call) Translate() (t *Translation) {
	switch {
	case slices.Contains(c.keys, OverlongKey):
	case c.Command.Native != nil:
		catch(func() { t = c.Command.Native(c.Args, c.keys) })
	case c.Command.FromReads != nil:
		t = &Translation{Ops: AppendReads(nil, c.keys), Reply: c.Command.FromReads}
	}
	return t
}

// IsSimpleRead reports whether the call's reply is [Command.FromReads] of its keys.
func (c *Call) IsSimpleRead() bool {
	return c.Command.FromReads != nil && !slices.Contains(c.keys, OverlongKey)
}

// WithKeys returns the call for only some of its keys, which must keep their order. It needs [Command.WithKeys].
func (c *Call) WithKeys(keys []string) Call {
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = c.database.NameOf(key)
	}
	return Call{Command: c.Command, Args: c.Command.WithKeys(c.Args, names), database: c.database, keys: keys}
}

// run executes a data command.
func (c *Call) run() (r resp.Reply) {
	rejection := catch(func() {
		r = c.Command.Run(c)
		c.closeCollections(true)
		c.applyEvictions()
		c.checkOverlongKeys()
		c.logEvents()
	})
	c.closeCollections(false) // after any error, including that of the execution

	if rejection != nil {
		return rejection
	}
	return r
}

// closeCollections ends the use of the collections from [Call.Open].
func (c *Call) closeCollections(saves bool) {
	if !c.hasOpened { // A nested read must leave those of its caller open.
		return
	}

	for _, it := range c.Items {
		if saves && it.opened != nil && it.opened.IsModified() {
			it.storeCollection(it.opened)
		}
		it.opened = nil
	}
}

// Now returns the program's time, by the primary's clock. It stands still while the program runs, and is a microsecond that
// no other program of this process has.
func (c *Call) Now() time.Time { return c.execution.Now }

// IsInProgram reports whether other programs wait for the call. Otherwise it comes from [RunAlone].
func (c *Call) IsInProgram() bool { return c.execution != nil }

// Open returns the collection of the ith key, which is empty if the key is missing. It raises an error for another type.
func (c *Call) Open(i int, t collection.Type) *collection.Collection {
	it := c.Items[i]
	Check(!it.Exists || it.Type() == t, resp.ReplyWrongType)
	if it.opened != nil {
		return it.opened
	}

	current := it.Contents().Collection
	if current == nil {
		current = collection.New(t)
	}

	c.hasOpened = true
	it.opened = c.open(it.Key, current)
	return it.opened
}

func (c *Call) open(key string, root *collection.Collection) *collection.Collection {
	c.Spend(openSteps)
	return root.Open(&pageSource{x: c.execution, database: DatabaseOf(key), key: key}, c.execution.workspace.Geometry)
}

// Recreate is like [Call.Open], but first deletes the key. Afterwards, only a [resp.Failure] may be raised.
func (c *Call) Recreate(i int, t collection.Type) *collection.Collection {
	c.Items[i].opened = nil
	c.Items[i].Discard()
	return c.Open(i, t)
}

// Duplicate replaces to with the value and the TTL of from, which must be another item and exist. They share no pages.
func (c *Call) Duplicate(from, to *Item) {
	c.checkFitsCache(from.peekContents(), to)
	if from.IsString() {
		to.Store(from.Value())
	} else {
		clone, overflows := c.View(from).Clone()
		if overflows {
			c.beginLargeWrite()
		}
		to.discardPages()
		to.storeCollection(clone)
	}
	to.SetExpiry(from.Expiry())
}

// NewCollection returns an empty, open collection that belongs to no key until it is passed to [Call.Assign] for the ith.
func (c *Call) NewCollection(i int, t collection.Type) *collection.Collection {
	return c.open(c.Items[i].Key, collection.New(t))
}

// Assign replaces the value of the ith key, whatever its type, and keeps its TTL.
func (c *Call) Assign(i int, v collection.Value) {
	it := c.Items[i]
	c.checkFitsCache(v, it)
	if v.Collection == nil {
		it.Store(v.Text)
		return
	}

	it.discardPages()
	it.storeCollection(v.Collection)
}

// Name returns what the client calls the ith key.
func (c *Call) Name(i int) string { return c.keyDatabase(i, len(c.Items)).NameOf(c.Items[i].Key) }

// Hold returns a copy of a stored text for a reply or an intermediate result, within the program's memory. The original
// would keep its whole page or large value alive, and may be a part of a draft that a later command overwrites.
func (c *Call) Hold(text string) string {
	c.Reserve(resp.ElementBytes + len(text))
	return strings.Clone(text)
}

// Reserve accounts for memory that the command uses until it returns.
func (c *Call) Reserve(bytes int) {
	c.execution.spendOrRaise(elementSteps + bytes/copiedBytesPerStep)
	c.heldBytes += bytes
	if c.heldBytes > c.execution.Limits.Bytes {
		Raise(ErrProgramTooLarge)
	}
}

// Capacity returns count, or fewer if the command could not hold that many elements. It sizes a result in advance.
func (c *Call) Capacity(count int) int {
	return min(count, max(0, c.execution.Limits.Bytes-c.heldBytes)/resp.ElementBytes)
}

// HoldAll is like [Call.Hold] for several texts.
func (c *Call) HoldAll(texts iter.Seq[string]) (held []string) {
	for text := range texts {
		held = append(held, c.Hold(text))
	}
	return held
}

// OpenList is like [Call.Open] for a list.
func (c *Call) OpenList(i int) collection.List {
	return collection.List{Collection: c.Open(i, collection.TypeList)}
}

// OpenHash is like [Call.Open] for a hash in the first key.
func (c *Call) OpenHash() collection.Hash {
	return collection.Hash{Collection: c.Open(0, collection.TypeHash)}
}

// OpenSet is like [Call.Open] for a set.
func (c *Call) OpenSet(i int) collection.Hash {
	return collection.Hash{Collection: c.Open(i, collection.TypeSet)}
}

// OpenSortedSet is like [Call.Open] for a sorted set.
func (c *Call) OpenSortedSet(i int) collection.SortedSet {
	return collection.SortedSet{Collection: c.Open(i, collection.TypeSortedSet)}
}

// OpenStream is like [Call.Open] for a stream.
func (c *Call) OpenStream(i int) collection.Stream {
	return collection.Stream{Collection: c.Open(i, collection.TypeStream)}
}

// RequireProxy must be called before the command uses the state of the proxy. In the primary, it ends the program.
func (c *Call) RequireProxy() {
	if x := c.execution; x != nil && x.InPrimary {
		x.Abort(ErrNeedsProxy)
		x.raiseIfAborted()
	}
}

// FixedReply returns the reply of a call from [FixedCall], and otherwise nil.
func (c *Call) FixedReply() resp.Reply { return c.reply }

// Source returns that of the call's execution.
func (c *Call) Source() Source { return c.execution.Source }

// IsMapFull reports whether the map has recently rejected a write, so that a worker should add as little as it can.
func (c *Call) IsMapFull() bool { return c.execution.IsMapFull }

// Peers returns the records of the other proxies. They are not part of the read set, so a new subscriber causes no
// conflict. The command must have set [Command.UsesPeers].
func (c *Call) Peers() *presence.Peers {
	return c.execution.Source.Peers().WithMeter(func() { c.execution.spendOrRaise(recordSteps) })
}

// Database returns the database that was selected when the command arrived.
func (c *Call) Database() Database { return c.database }
