package store

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// A snapshot is a sequence of blocks, each preceded by its length. The first byte of a
// block is its kind. The kinds occur in this order.
const (
	blockState   = 1  // format, position, revision, time, forks up to an empty one, start of the history, last restore, profile
	blockLeases  = 2  // leases with their full times, and the bits below
	blockOlder   = 3  // deletions from before the history, in the order of their keys: the older half
	blockNewer   = 4  // the newer half
	blockEntries = 5  // entries before the history, in the order of their keys
	blockChanges = 6  // entries after each change of the history
	blockSession = 7  // a session with answers; a long one has several blocks
	blockKeys    = 8  // answers for clients' own keys, the oldest first
	blockStage   = 9  // the description of the stage, if there is one
	blockStaged  = 10 // its entries, in the order of their keys
	blockEnd     = 11
)

// The bits of a lease.
const (
	leaseSingle = 1
	leaseFinal  = 2
)

// stateFormat is the version of this format.
const stateFormat = 9

const (
	blockFull = 64 << 10 // a block is written when it reaches this size
	maxBlock  = MaxProfile + 2*blockFull + maxAnswer*2
)

// EncodeTo writes the state in the format that DecodeMap reads. It has no checksum: the
// snapshot file around it does.
func (v *View) EncodeTo(w io.Writer) error {
	// This takes seconds if the history is long. The reader bears that only before the first byte.
	base, _ := v.readEarlier(v.past.base(v.revision), "", kv.NoEnd, 0)
	e := &encoder{out: bufio.NewWriterSize(w, blockFull)}
	e.flush(blockState)
	e.buf = append(e.buf, stateFormat)
	e.buf = appendNumbers(e.buf, uint64(v.position.Epoch), uint64(v.position.Seq), uint64(v.revision), uint64(v.time), uint64(v.ids.horizon))
	for _, f := range append(slices.Clip(v.forked), fork{}) {
		e.buf = appendNumbers(e.buf, uint64(f.known), uint64(f.leap))
	}
	e.buf = appendNumbers(e.buf, uint64(v.past.from), uint64(v.past.asked), uint64(v.past.deleted.since), uint64(v.restored))
	if v.profile != nil {
		e.buf = append(e.buf, v.profile.text...)
	}
	e.flush(blockLeases)
	if v.leases.ttl != nil {
		v.leases.ttl.Scan(func(id kv.LeaseID, l lease) bool {
			bits := uint64(0)
			if l.single {
				bits |= leaseSingle
			}
			if l.final {
				bits |= leaseFinal
			}
			if e.buf = appendNumbers(e.buf, uint64(id), uint64(l.ttl/time.Second), bits); len(e.buf) >= blockFull {
				e.flush(blockLeases)
			}
			return e.err == nil
		})
	}
	e.deletions(&v.past.deleted.older, blockOlder)
	e.deletions(&v.past.deleted.newer, blockNewer)
	e.flush(blockEntries)
	base.ascend("", kv.NoEnd, func(p *packed) bool { return e.entry(p, blockEntries) })
	e.flush(blockChanges)
	v.past.ascend(func(c change) bool { return e.entry(c.now, blockChanges) })
	v.ids.encode(e)
	v.stage.encode(e)
	e.flush(blockEnd)
	e.buf = append(e.buf, 0)
	e.flush(0)
	if e.err == nil {
		e.err = e.out.Flush()
	}
	if e.err != nil {
		return fmt.Errorf("encode the state: %w", e.err)
	}
	return nil
}

// encoder writes blocks.
type encoder struct {
	out *bufio.Writer
	buf []byte
	err error
}

// flush writes the present block, and begins the next one of the given kind.
func (e *encoder) flush(next byte) {
	if e.err == nil && len(e.buf) > 1 {
		if _, e.err = e.out.Write(binary.AppendUvarint(nil, uint64(len(e.buf)))); e.err == nil {
			_, e.err = e.out.Write(e.buf)
		}
	}
	e.buf = append(e.buf[:0], next)
}

func (e *encoder) deletions(s *deletionSet, kind byte) {
	if e.flush(kind); s.keys != nil {
		s.keys.Scan(func(p *packed) bool { return e.entry(p, kind) })
	}
}

// entry writes an entry to the present block, which is of the given kind.
func (e *encoder) entry(p *packed, kind byte) bool {
	entry := p.unpack()
	if e.buf = kv.AppendEntry(e.buf, &entry); len(e.buf) >= blockFull {
		e.flush(kind)
	}
	return e.err == nil
}

func (t *idTable) encode(e *encoder) {
	if t.sessions != nil {
		t.sessions.Scan(func(name string, s *session) bool {
			begin := func() {
				e.flush(blockSession)
				e.buf = appendNumbers(append(e.buf, name...), uint64(s.birth), s.lowest, uint64(s.used))
			}
			begin()
			for _, r := range s.runs {
				for i := range r.answers {
					if len(e.buf) >= blockFull {
						begin()
					}
					e.buf = appendAnswer(binary.AppendUvarint(e.buf, r.answers[i].serial), &r.answers[i].answer)
				}
			}
			return e.err == nil
		})
	}
	e.flush(blockKeys)
	if t.keys.bySeq == nil {
		return
	}
	t.keys.bySeq.Scan(func(_ uint64, k *keyed) bool {
		e.buf = appendNumbers(kv.AppendText(e.buf, k.key), uint64(k.client), uint64(k.time))
		if e.buf = appendAnswer(e.buf, &k.answer); len(e.buf) >= blockFull {
			e.flush(blockKeys)
		}
		return e.err == nil
	})
}

func appendAnswer(b []byte, a *answer) []byte {
	b = binary.LittleEndian.AppendUint64(b, a.hash)
	b = append(appendNumbers(b, uint64(a.seq), uint64(a.revision)), byte(a.refused))
	return kv.AppendOutcome(b, a.outcome)
}

// encode writes the blocks of a stage, which may be nil.
func (g *stage) encode(e *encoder) {
	if g == nil {
		return
	}
	e.flush(blockStage)
	e.buf = appendNumbers(kv.AppendStage(e.buf, g.Stage), uint64(g.saved), uint64(g.used))
	e.flush(blockStaged)
	g.tree.Scan(func(p *packed) bool {
		entry := p.unpack()
		found, _ := g.leases.get(entry.Lease)
		if e.buf = kv.AppendSaved(e.buf, &kv.Saved{Entry: entry, TTL: found.ttl}); len(e.buf) >= blockFull {
			e.flush(blockStaged)
		}
		return e.err == nil
	})
}

func appendNumbers(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// DecodeMap reads a state that EncodeTo wrote, up to the end of r. Even for invalid
// input it allocates only a few MiB, plus a small multiple of what it has read.
func DecodeMap(r io.Reader) (*Map, error) {
	d := decoder{in: bufio.NewReaderSize(r, blockFull), m: NewMap()}
	err := d.all()
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	if err != nil {
		return nil, fmt.Errorf("decode the state: %w", err)
	}
	return d.m, nil
}

// decoder reads the blocks of a state.
type decoder struct {
	in   *bufio.Reader
	m    *Map
	last string // the previous key or session; they must be in order
	kind byte   // of the previous block

	changed kv.Revision // the previous change of the history
}

var errState = errors.New("the state is damaged")

func (d *decoder) all() error {
	for d.kind != blockEnd {
		size, err := binary.ReadUvarint(d.in)
		if err != nil {
			return err
		}
		if size < 2 || size > maxBlock {
			return fmt.Errorf("%w: a block of %d bytes", errState, size)
		}
		text, err := readText(d.in, int(size))
		if err != nil {
			return err
		}
		if text[0] < d.kind || d.kind == 0 && text[0] != blockState || text[0] == blockState && d.kind != 0 {
			return fmt.Errorf("%w: block %d comes after block %d", errState, text[0], d.kind)
		}
		if text[0] != d.kind {
			d.last = ""
		}
		d.kind = text[0]
		if err := d.block(text[1:]); err != nil {
			return err
		}
	}
	if _, err := d.in.ReadByte(); err == nil {
		return fmt.Errorf("%w: bytes follow its end", errState)
	} else if !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// readText reads n bytes. It allocates memory only as they arrive.
func readText(in io.Reader, n int) (string, error) {
	buf := make([]byte, 0, min(n, 1<<20))
	for len(buf) < n {
		part := min(n-len(buf), 1<<20)
		at := len(buf)
		buf = append(buf, make([]byte, part)...)
		if _, err := io.ReadFull(in, buf[at:]); err != nil {
			return "", err
		}
	}
	return string(buf), nil
}

func (d *decoder) block(text string) error {
	switch d.kind {
	case blockState:
		return d.state(text)
	case blockLeases:
		return d.leases(text)
	case blockOlder:
		return d.deletions(text, &d.m.past.deleted.older)
	case blockNewer:
		return d.deletions(text, &d.m.past.deleted.newer)
	case blockEntries:
		return d.entries(text)
	case blockChanges:
		return d.changes(text)
	case blockSession:
		return d.session(text)
	case blockKeys:
		return d.keys(text)
	case blockStage:
		return d.stage(text)
	case blockStaged:
		return d.staged(text)
	case blockEnd:
		return nil
	}
	return fmt.Errorf("%w: block %d is not known", errState, d.kind)
}

func (d *decoder) state(text string) error {
	if text[0] != stateFormat {
		return fmt.Errorf("it has format %d, and this release reads format %d: use the program that wrote it", text[0], stateFormat)
	}
	in := kv.NewDecoder(text[1:])
	m := d.m
	m.position = protocol.Position{Epoch: protocol.Epoch(in.Number()), Seq: protocol.Seq(in.Number())}
	m.revision, m.time, m.ids.horizon = kv.Revision(in.Number()), int64(in.Number()), protocol.Seq(in.Number())
	for f := (fork{kv.Revision(in.Number()), kv.Revision(in.Number())}); f != (fork{}); f = (fork{kv.Revision(in.Number()), kv.Revision(in.Number())}) {
		m.forked = append(m.forked, f)
	}
	m.past.from, m.past.asked, m.past.deleted.since = kv.Revision(in.Number()), kv.Revision(in.Number()), kv.Revision(in.Number())
	m.restored = kv.Revision(in.Number())
	profile := in.Rest()
	if err := in.End(); err != nil || profile == "" {
		return err
	}
	p, err := ParseProfile([]byte(profile))
	m.profile = p
	return err
}

func (d *decoder) leases(text string) error {
	in := kv.NewDecoder(text)
	for in.More() {
		id, seconds, bits := kv.LeaseID(in.Number()), in.Number(), in.Number()
		if _, there := d.m.leases.get(id); in.Err() == nil && (there || id == 0 || id > kv.MaxLeaseID || seconds > uint64(kv.MaxTTL/time.Second)) {
			return fmt.Errorf("%w: a lease %d of %d seconds", errState, id, seconds)
		}
		d.m.leases.grant(id, lease{time.Duration(seconds) * time.Second, bits&leaseSingle != 0, bits&leaseFinal != 0})
	}
	return in.End()
}

func (d *decoder) deletions(text string, s *deletionSet) error {
	in := kv.NewDecoder(text)
	for in.More() {
		e := in.Entry()
		if in.Err() != nil {
			break
		}
		if kv.CheckKey(e.Key) != nil || e.Key <= d.last || !e.Deleted() || e.Mod >= d.m.past.from {
			return fmt.Errorf("%w: the deletion of key %s at revision %s cannot be here", errState, kv.Quote(e.Key), e.Mod)
		}
		d.last = e.Key
		s.add(pack(&kv.Entry{Key: e.Key, Mod: e.Mod}))
	}
	return in.End()
}

func (d *decoder) entries(text string) error {
	in := kv.NewDecoder(text)
	for in.More() {
		e := in.Entry()
		switch {
		case in.Err() != nil:
		case kv.CheckKey(e.Key) != nil || len(e.Value) > kv.MaxValue:
			return fmt.Errorf("%w: an entry with a key of %d and a value of %d bytes", errState, len(e.Key), len(e.Value))
		case e.Key <= d.last:
			return fmt.Errorf("%w: key %s comes after key %s", errState, kv.Quote(e.Key), kv.Quote(d.last))
		case e.Version == 0 || e.Create > e.Mod || e.Mod > d.m.revision:
			return fmt.Errorf("%w: key %s has revisions %s and %s of %s", errState, kv.Quote(e.Key), e.Create, e.Mod, d.m.revision)
		default:
			d.last = e.Key
			d.m.load(e)
		}
	}
	return in.End()
}

// load adds an entry after all others.
func (m *Map) load(e *kv.Entry) {
	m.tree.Load(pack(e))
	m.leases.move(e.Key, 0, e.Lease)
	m.bytes += sizeOf(e)
}

// changes carries out changes of the history again.
func (d *decoder) changes(text string) error {
	in := kv.NewDecoder(text)
	for in.More() {
		e := in.Entry()
		if in.Err() != nil {
			break
		}
		if kv.CheckKey(e.Key) != nil || len(e.Value) > kv.MaxValue {
			return fmt.Errorf("%w: a change with a key of %d and a value of %d bytes", errState, len(e.Key), len(e.Value))
		}
		c := d.m.redo(e) // after an error the map is not used
		var before kv.Entry
		there := c.before != nil
		if there {
			before = c.before.unpack()
		}
		follows := there
		if e.Version == 1 {
			follows = !there && e.Create == e.Mod
		} else if there && !e.Deleted() {
			follows = e.Version == before.Version+1 && e.Create == before.Create
		}
		if !follows || e.Mod < d.changed || there && e.Mod < before.Mod || e.Mod > d.m.revision {
			return fmt.Errorf("%w: the change of key %s at revision %s cannot follow", errState, kv.Quote(e.Key), e.Mod)
		}
		d.changed = e.Mod
		d.m.past.expect(e.Mod, 1)
		d.m.note(c)
	}
	return in.End()
}

// redo makes a change of the tree again. It searches only once: that is most of the time of a restart.
func (m *Map) redo(e *kv.Entry) change {
	c := change{now: pack(e)}
	if e.Deleted() {
		c.before, _ = m.tree.Delete(c.now)
	} else {
		c.before, _ = m.tree.Set(c.now)
		m.bytes += sizeOf(e)
	}
	if c.before != nil {
		before := c.before.unpack()
		m.bytes -= sizeOf(&before)
	}
	return c
}

// session reads a session, or more answers of the previous one.
func (d *decoder) session(text string) error {
	in := kv.NewDecoder(text)
	name := in.Bytes(len(kv.SessionID{}))
	s := &session{owner: d.m.ids.owner, birth: protocol.Seq(in.Number()), lowest: in.Number(), used: int64(in.Number())}
	switch {
	case in.Err() != nil:
		return in.Err()
	case name == d.last:
		s, _ = d.m.ids.sessions.Get(name)
	case name < d.last || kv.SessionID([]byte(name)) == kv.SessionID{}:
		return fmt.Errorf("%w: session %x comes after session %x", errState, name, d.last)
	default:
		if d.m.ids.sessions == nil {
			d.m.ids.sessions = btree.NewMap[string, *session](degree)
		}
		name = strings.Clone(name) // it shares the memory of the block
		d.last = name
		d.m.ids.sessions.Load(name, s)
	}
	for in.More() {
		a := serialAnswer{in.Number(), d.answer(in)}
		if in.Err() == nil && (a.serial < max(s.lowest, 1) || s.count > 0 && a.serial <= s.newest()) {
			return fmt.Errorf("%w: answer %d of session %x is out of order", errState, a.serial, name)
		}
		s.add(a)
	}
	return in.End()
}

func (d *decoder) keys(text string) error {
	in, t := kv.NewDecoder(text), &d.m.ids.keys
	for in.More() {
		k := &keyed{key: in.Text(), client: uint32(in.Number()), time: int64(in.Number())}
		k.answer = d.answer(in)
		if in.Err() != nil {
			break
		}
		if err := kv.CheckIDKey(k.key); err != nil {
			return err
		}
		if last := t.newest(); last != nil && (last.answer.seq >= k.answer.seq || last.time > k.time) || t.get(k.key) != nil {
			return fmt.Errorf("%w: the key of record %d is not younger than the one before, or comes twice", errState, k.answer.seq)
		}
		t.add(k)
	}
	return in.End()
}

func (d *decoder) answer(in *kv.Decoder) answer {
	a := answer{hash: in.Fixed(), seq: protocol.Seq(in.Number()), revision: kv.Revision(in.Number()), refused: readRefusal(in), outcome: wrote}
	if out := in.Outcome(); !out.Succeeded || out.Ops != nil || out.Cut {
		a.outcome = &out
		d.m.ids.bytes += a.size()
	}
	if in.Err() == nil && a.seq > d.m.position.Seq {
		in.Fail("an answer at %d, in a state at %s", a.seq, d.m.position)
	}
	return a
}

func (d *decoder) stage(text string) error {
	in := kv.NewDecoder(text)
	d.m.stage = &stage{in.Stage(), content{tree: newEntries()}, kv.Revision(in.Number()), int64(in.Number())}
	return in.End()
}

func (d *decoder) staged(text string) error {
	in, g := kv.NewDecoder(text), d.m.stage
	for in.More() {
		e := in.Saved()
		if in.Err() != nil {
			break
		}
		if g == nil || e.Check(g.Revision) != nil || e.Key <= g.last() {
			return fmt.Errorf("%w: key %s cannot be in the stage", errState, kv.Quote(e.Key))
		}
		g.add(&e)
	}
	return in.End()
}
