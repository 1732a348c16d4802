package executor

import (
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

// Item is a key as the programs of a [Workspace] have left it so far. They all take effect at one instant, their commit, so
// no time passes between them.
type Item struct {
	Key    string
	Stored *Stored // shared with the item's copies in the undo log

	Exists       bool
	writes       int // number of modifications
	valueChanged bool
	newValue     collection.Value
	draft        *draft     // backs newValue.Text, or is nil
	overwrites   *overwrite // the latest, or nil
	isVolatile   bool       // a rollback may modify newValue.Text, even if the draft has ended
	ttlChanged   bool
	newExpiry    Expiry
	discarded    []collection.ID // collections whose pages the commit deletes
	events       eventLog

	isWatched bool // a transaction requires that nobody has written the key
	isUsed    bool // it is watched, or a command has done more than delete it
	uses      int  // number of accesses by the round's programs
	isBlind   bool // its first use has replaced it, so nothing depends on the stored key

	user   *Execution             // the latest to access the item
	opened *collection.Collection // by the running command, and saved only if that returns
}

// NewItem returns the item of a key that no program has used yet.
func NewItem(key string, stored Stored) *Item {
	return &Item{Key: key, Stored: &stored, Exists: stored.Exists}
}

// Contents returns the value, which is an empty string if the key is missing. Only a command may call it.
func (i *Item) Contents() collection.Value {
	i.endDraft()
	return i.peekContents()
}

// Type returns the type of [Item.Contents].
func (i *Item) Type() collection.Type { return i.peekContents().Type() }

func (i *Item) peekContents() collection.Value {
	if i.valueChanged {
		return i.newValue
	}
	if i.Stored.DecodeErr != nil {
		Raise(DecodeFailure(i.Key, i.Stored.DecodeErr))
	}
	return i.Stored.Value
}

// DecodeFailure returns the reply for a stored value that [collection.Decode] has rejected with err.
func DecodeFailure(key string, err error) resp.Failure {
	return resp.Failuref(resp.CodeUnavailable, "key %s cannot be decoded: %v", kv.Quote(key), err)
}

// Collection returns the key's collection, or nil if it has none or its value was not read. A large string
// has one once it is stored.
func (i *Item) Collection() *collection.Collection {
	if i.valueChanged {
		return i.newValue.Collection
	}
	return i.Stored.Value.Collection
}

// Value is like [Item.Contents] for a string. It raises an error for another type.
func (i *Item) Value() string {
	i.endDraft()
	return i.Peek()
}

// IsString reports whether the key has a string, or is missing.
func (i *Item) IsString() bool {
	return i.Collection() == nil || i.Collection().Type() == collection.TypeString
}

// Len returns the length of [Item.Value], without reading a large one.
func (i *Item) Len() int {
	if c := i.Collection(); c != nil && i.IsString() {
		return collection.LargeString{Collection: c}.Size()
	}
	return len(i.Peek())
}

// DiffersFrom reports whether the key has changed since it had version v, including by programs of this round.
func (i *Item) DiffersFrom(v Version) bool {
	return i.Stored.IsPartial || i.Stored.Version != v || i.writes > 0
}

// Reply returns the value, or nil if the key is missing.
func (i *Item) Reply() resp.Reply {
	if !i.Exists {
		return nil
	}
	return i.Value()
}

// Store sets the value and keeps the TTL. Like [Item.Discard], it deletes the pages of the old value.
func (i *Item) Store(value string) {
	if IsLarge(value) {
		i.user.call.checkString(len(value))
	}

	i.discardPages()
	i.StoreContents(collection.Value{Text: value})
}

// storeCollection is like [Item.StoreContents]. As in Redis, only a stream may remain empty.
func (i *Item) storeCollection(c *collection.Collection) {
	if c.Len() > 0 || c.Type() == collection.TypeStream {
		i.StoreContents(collection.Value{Collection: c})
	} else {
		i.Discard()
	}
}

// Discard is like [Item.Remove], but also deletes the pages of a collection that was read. A busy queue of large jobs would
// outrun the sweeper.
func (i *Item) Discard() {
	i.discardPages()
	i.Remove()
}

func (i *Item) discardPages() {
	if c := i.Collection(); c != nil && c.HasPages() {
		i.discarded = append(i.discarded, c.ID())
	}
}

// StoreContents sets a value of any type, and keeps the TTL and any pages.
func (i *Item) StoreContents(value collection.Value) {
	i.Exists = true
	i.newValue = value
	i.draft = nil
	i.isVolatile = false
	i.valueChanged = true
	i.writes++
}

// Replace sets the value and makes the key permanent.
func (i *Item) Replace(value string) {
	i.Store(value)
	i.SetExpiry(Expiry{})
}

// IgnoreStored declares that the running command replaces the key's value and TTL, and that its reply depends on neither.
// If the round has not used the key before, this is a blind write, which needs no validation. Among thousands of cached
// keys, one would otherwise expire during every attempt.
//
// A collection that was read is still validated, because the commit deletes its pages.
func (i *Item) IgnoreStored() {
	x := i.user
	if x.AllowsBlindWrites && len(x.program.Watched) == 0 && i.uses == 1 && i.Collection() == nil && i.Key != OverlongKey {
		i.isBlind = true
	}
}

// Remove deletes the key, if it exists. It leaves the pages of a collection, which RENAME moves to another key.
func (i *Item) Remove() {
	if i.Exists {
		i.StoreContents(collection.Value{})
		i.SetExpiry(Expiry{})
		i.Exists = false
	}
}

// Writes returns how often the programs have modified the item.
func (i *Item) Writes() int { return i.writes }

// HasNewValue reports whether they have replaced its value or deleted it, and not only changed its expiry.
func (i *Item) HasNewValue() bool { return i.valueChanged }

// NewText returns the string that they have stored, if any.
func (i *Item) NewText() string { return i.newValue.Text }

// IsBlind reports whether nothing depends on the stored key. See [Item.IgnoreStored].
func (i *Item) IsBlind() bool { return i.isBlind }

// IsWatched reports whether a transaction requires that nobody has written the key.
func (i *Item) IsWatched() bool { return i.isWatched }

// IsOnlyDeleted reports whether the programs have deleted the stored key, and done nothing else with it.
func (i *Item) IsOnlyDeleted() bool { return i.Stored.Exists && !i.Exists && !i.isUsed }
