// Package offer encodes the Redis programs that a proxy offers to the primary, and the primary's verdicts. Each offer is one
// [kv.OpCall]. See pkg/redis/DESIGN.md.
//
// A primary runs only the offers of its own release, whose commands are certain to behave like the proxy's. Just three
// things are therefore fixed across releases: an offer begins with its release, a verdict begins with its [Reason], and
// an empty verdict means [Unavailable].
//
// The package may import executor and the packages below it.
package offer

import (
	"errors"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// The limits of an offer.
const (
	// MaxBytes limits the sum of [Program.Size].
	MaxBytes = 64 << 10
	// MaxScriptBytes limits the total size of [Header.Scripts].
	MaxScriptBytes = 256 << 10

	// itemBytes is added to the size of each argument, call and watched key.
	itemBytes = 8
)

// ErrOtherRelease reports an offer from another release.
var ErrOtherRelease = errors.New("the offer is from another release")

// Offer is the next programs of one connection.
type Offer struct {
	Header
	Programs []Program
}

// Header is the part of an offer that the primary needs before its writer runs the programs.
type Header struct {
	Release    string
	Connection uint64 // random
	Serial     uint64 // increases with each offer of the connection
	// IsSuccessor lets the programs run only if all those of the offer with the previous serial have.
	IsSuccessor bool
	// ExpectsSuccessor asks for a record even if the programs write nothing, because only that advances a sequence.
	ExpectsSuccessor bool
	// StaleSubscribers is [presence.Recorder.Stale] of the proxy.
	StaleSubscribers presence.Buckets
	Scripts          []string // the texts of scripts that the primary may not know
}

// Program is the encodable form of an [executor.Program].
type Program struct {
	Calls         []Call
	IsTransaction bool
	Watched       executor.WatchSet
}

// Call is the encodable form of an [executor.Call]. A script is always named by its hash.
type Call struct {
	Database executor.Database
	Args     []string
	Reply    resp.Reply // replaces Args for an [executor.FixedCall]
}

// ProgramOf returns the encodable form of p.
func ProgramOf(p *executor.Program) Program {
	encodable := Program{Calls: make([]Call, len(p.Calls)), IsTransaction: p.IsTransaction}
	if p.IsTransaction {
		encodable.Watched = p.Watched
	}

	for i := range p.Calls {
		c := &p.Calls[i]
		encodable.Calls[i] = Call{Database: c.Database(), Args: c.Args, Reply: c.FixedReply()}
		if c.Command.IsScript {
			name := "evalsha"
			if strings.HasSuffix(c.Command.Name, "_ro") {
				name = "evalsha_ro"
			}
			encodable.Calls[i].Args = append([]string{name, c.Command.ScriptHash}, c.Args[2:]...)
		}
	}
	return encodable
}

// Size returns what p counts toward [MaxBytes].
func (p Program) Size() int {
	size := itemBytes
	for key := range p.Watched {
		size += itemBytes + len(key)
	}
	for _, c := range p.Calls {
		size += c.size()
	}
	return size
}

func (c Call) size() int {
	if c.Reply != nil {
		return itemBytes + resp.ReplyBytes(c.Reply)
	}

	size := itemBytes
	for _, arg := range c.Args {
		size += itemBytes + len(arg)
	}
	return size
}

// Encode returns the encoding of o, which must be within the limits.
func (o *Offer) Encode() string {
	w := writer{bytes: make([]byte, 0, 256)}
	w.text(o.Release)
	w.number(o.Connection)
	w.number(o.Serial)
	w.flag(o.IsSuccessor)
	w.flag(o.ExpectsSuccessor)
	w.number(uint64(o.StaleSubscribers))
	w.texts(o.Scripts)

	w.count(len(o.Programs))
	for _, p := range o.Programs {
		w.program(p)
	}
	return string(w.bytes)
}

func (w *writer) program(p Program) {
	w.flag(p.IsTransaction)
	w.count(len(p.Watched))
	for key, watched := range p.Watched {
		w.text(key)
		w.number(uint64(watched.Revision))
		w.number(uint64(watched.Deadline))
		w.number(uint64(watched.Since))
	}

	w.count(len(p.Calls))
	for _, c := range p.Calls {
		w.count(int(c.Database))
		w.texts(c.Args)
		if len(c.Args) == 0 {
			w.reply(c.Reply, 1)
		}
	}
}

// DecodeHeader returns the header of an untrusted offer, which must be of the given release. It needs little memory.
func DecodeHeader(text, release string) (Header, error) {
	return newReader(text, MaxBytes).header(release)
}

// Decode is like [DecodeHeader] for the whole offer. The result aliases text.
func Decode(text, release string) (Offer, error) {
	r := newReader(text, MaxBytes)
	header, err := r.header(release)
	if err != nil {
		return Offer{}, err
	}

	o := Offer{Header: header, Programs: readList(r, r.program)}
	switch {
	case r.Err() != nil:
	case len(o.Programs) == 0: // A verdict could not say that it has been declined.
		r.Fail("the offer has no program")
	case o.size() > MaxBytes:
		r.Fail("the offer is too large")
	}
	return o, r.End()
}

func (o *Offer) size() (size int) {
	for _, p := range o.Programs {
		size += p.Size()
	}
	return size
}

func (r *reader) header(release string) (Header, error) {
	if r.Text() != release {
		return Header{}, ErrOtherRelease
	}

	h := Header{
		Release:          release,
		Connection:       r.Uvarint(),
		Serial:           r.Uvarint(),
		IsSuccessor:      r.flag(),
		ExpectsSuccessor: r.flag(),
		StaleSubscribers: presence.Buckets(r.Uvarint()),
		Scripts:          r.texts(),
	}
	r.items += len(h.Scripts) // They have their own limit.

	size := 0
	for _, script := range h.Scripts {
		size += len(script)
	}
	if size > MaxScriptBytes {
		r.Fail("the scripts are too large")
	}
	return h, r.Err()
}

func (r *reader) program() Program {
	p := Program{IsTransaction: r.flag()}
	for range r.count() {
		key := r.Text()
		if kv.CheckKey(key) != nil || !p.IsTransaction {
			r.Fail("invalid watched key")
			break
		}

		if p.Watched == nil {
			p.Watched = executor.WatchSet{}
		}
		version := executor.Version{Revision: kv.Revision(r.Uvarint()), Deadline: r.Instant()}
		p.Watched[key] = executor.WatchedKey{Version: version, Since: kv.Revision(r.Uvarint())}
	}

	p.Calls = readList(r, r.call)
	if !p.IsTransaction && len(p.Calls) != 1 {
		r.Fail("%d calls outside a transaction", len(p.Calls))
	}
	return p
}

func (r *reader) call() Call {
	c := Call{Database: r.database(), Args: r.texts()}
	if len(c.Args) > 0 {
		return c
	}

	if c.Reply = r.reply(1); c.Reply == nil {
		r.Fail("call without arguments")
	}
	return c
}
