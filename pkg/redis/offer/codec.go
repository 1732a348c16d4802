package offer

import (
	"encoding/binary"
	"math"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// maxReplyDepth limits the nesting of a reply, and so the decoder's stack.
const maxReplyDepth = 32

// The tags of replies. RESP cannot serve as the encoding, because it depends on the connection's protocol.
const (
	tagNull = iota
	tagNullArray
	tagInteger
	tagDouble
	tagString
	tagStatus
	tagError
	tagBigNumber
	tagVerbatim
	tagArray
	tagMap
	tagSet
	tagPairs
	tagNestedMap
)

// writer appends to an encoding.
type writer struct {
	bytes     []byte
	isInvalid bool // a reply could not be encoded
}

func (w *writer) number(n uint64) { w.bytes = binary.AppendUvarint(w.bytes, n) }
func (w *writer) count(n int)     { w.number(uint64(n)) }
func (w *writer) text(s string)   { w.bytes = kv.AppendText(w.bytes, s) }
func (w *writer) flag(b bool)     { w.number(uint64(resp.BoolReply(b))) }

func (w *writer) texts(texts []string) {
	w.count(len(texts))
	for _, s := range texts {
		w.text(s)
	}
}

func (w *writer) reply(r resp.Reply, depth int) {
	tagged := func(tag int, text string) {
		w.count(tag)
		w.text(text)
	}

	switch r := r.(type) {
	case nil:
		w.count(tagNull)
	case resp.NullArray:
		w.count(tagNullArray)
	case int64:
		w.count(tagInteger)
		w.number(uint64(r))
	case resp.Double:
		w.count(tagDouble)
		w.number(math.Float64bits(float64(r)))
	case string:
		tagged(tagString, r)
	case resp.Status:
		tagged(tagStatus, string(r))
	case resp.ErrorReply:
		tagged(tagError, string(r))
	case resp.BigNumber:
		tagged(tagBigNumber, string(r))
	case resp.Verbatim:
		tagged(tagVerbatim, r.Format)
		w.text(r.Text)
	case []resp.Reply:
		w.elements(tagArray, r, depth)
	case resp.MapReply:
		w.elements(tagMap, r, depth)
	case resp.SetReply:
		w.elements(tagSet, r, depth)
	case resp.PairsReply:
		w.elements(tagPairs, r, depth)
	case resp.NestedMapReply:
		w.elements(tagNestedMap, r, depth)
	default:
		w.isInvalid = true
	}
}

func (w *writer) elements(tag int, elements []resp.Reply, depth int) {
	if depth == maxReplyDepth {
		w.isInvalid = true
		return
	}

	w.count(tag)
	w.count(len(elements))
	for _, element := range elements {
		w.reply(element, depth+1)
	}
}

// reader decodes untrusted input. As in a [kv.Decoder], errors are sticky.
type reader struct {
	*kv.Decoder
	items int // how many more elements its lists may have together
}

func newReader(text string, maxBytes int) *reader {
	return &reader{kv.NewDecoder(text), maxBytes / itemBytes}
}

func (r *reader) flag() bool      { return r.Uvarint() != 0 }
func (r *reader) texts() []string { return readList(r, r.Text) }

// count reads the length of a list. An element can take a hundred times its encoded size in memory, so their total is
// limited.
func (r *reader) count() int {
	n := r.Uvarint()
	if n > uint64(min(r.items, r.Len())) { // Each takes at least a byte.
		r.Fail("too many elements")
		return 0
	}

	r.items -= int(n)
	return int(n)
}

func readList[T any](r *reader, read func() T) []T {
	n := r.count()
	if n == 0 {
		return nil
	}

	list := make([]T, n)
	for i := 0; i < n && r.Err() == nil; i++ {
		list[i] = read()
	}
	return list
}

func (r *reader) database() executor.Database {
	n := r.Uvarint()
	if n >= redisformat.NumDatabases {
		r.Fail("database %d out of range", n)
		return 0
	}
	return executor.Database(n)
}

func (r *reader) reply(depth int) resp.Reply {
	switch tag := r.Uvarint(); tag {
	case tagNull:
		return nil
	case tagNullArray:
		return resp.NullArray{}
	case tagInteger:
		return int64(r.Uvarint())
	case tagDouble:
		return resp.Double(math.Float64frombits(r.Uvarint()))
	case tagString:
		return r.Text()
	case tagStatus:
		return resp.Status(r.Text())
	case tagError:
		return resp.ErrorReply(r.Text())
	case tagBigNumber:
		return resp.BigNumber(r.Text())
	case tagVerbatim:
		return resp.Verbatim{Format: r.Text(), Text: r.Text()}
	case tagArray:
		return r.elements(depth)
	case tagMap:
		return resp.MapReply(r.elements(depth))
	case tagSet:
		return resp.SetReply(r.elements(depth))
	case tagPairs:
		return resp.PairsReply(r.elements(depth))
	case tagNestedMap:
		return resp.NestedMapReply(r.elements(depth))
	default:
		r.Fail("unknown type of reply %d", tag)
		return nil
	}
}

func (r *reader) elements(depth int) []resp.Reply {
	if depth == maxReplyDepth {
		r.Fail("reply nested too deeply")
		return nil
	}
	return readList(r, func() resp.Reply { return r.reply(depth + 1) })
}
