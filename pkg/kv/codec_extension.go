package kv

import (
	"math"
	"unsafe"
)

// This file encodes the fields of an [opExtension]. See [Decoder].

// kindExtension precedes an operation that has such fields. It is followed by flags, by the fields that they select, and
// then by the operation's ordinary encoding.
const kindExtension = 11

// Flags after [kindExtension].
const (
	unixDeadline = 1 << iota
	hasEvents    // a text
	sharesKey    // a byte: the ordinary encoding omits so many bytes of the key, which the previous operation's key has too
	hasPatch     // the edits, a byte like that for what the base shares with the key, and the rest of the base

	allExtensions = 1<<iota - 1
)

func (o *Op) isExtended() bool { return o.UnixDeadline || o.extension != nil }

// sharedKeyBytes returns how many bytes of key can be taken from the beginning of other.
func sharedKeyBytes(key, other string) int {
	const minSaving = 4 // With less, the extension would make the operation longer.

	if n := sharedPrefix(key, other); n >= minSaving {
		return min(n, math.MaxUint8)
	}
	return 0
}

// appendExtension appends op's extension, if it needs one, and returns the key and the value that remain to be encoded.
//
// It needs no more than [itemCost] leaves, because an operation with events has no End, and the other fields save more than
// they take.
func appendExtension(b []byte, op *Op, previousKey string) (_ []byte, key, value string) {
	events, patch := op.Events(), op.Patch()
	shared := sharedKeyBytes(op.Key, previousKey)
	flags := bitIf(op.UnixDeadline, unixDeadline) | bitIf(events != "", hasEvents) |
		bitIf(shared > 0, sharesKey) | bitIf(patch != nil, hasPatch)
	if flags == 0 {
		return b, op.Key, op.Value
	}

	b = append(b, kindExtension, flags)
	if events != "" {
		b = AppendText(b, events)
	}
	if shared > 0 {
		b = append(b, byte(shared))
	}
	if patch == nil {
		return b, op.Key[shared:], op.Value
	}

	baseShared := sharedKeyBytes(patch.Base, op.Key)
	b = append(AppendText(b, patch.Edits), byte(baseShared))
	return AppendText(b, patch.Base[baseShared:]), op.Key[shared:], ""
}

// encodedExtension is what follows [kindExtension], before the operation's key is known.
type encodedExtension struct {
	flags                 byte
	events                string
	keyShared, baseShared byte
	edits, baseRest       string
}

func (d *Decoder) extension() (e encodedExtension) {
	e.flags = d.Byte()
	if e.flags&^allExtensions != 0 {
		d.Fail("unknown extension %#x of an operation", e.flags)
	}

	if e.flags&hasEvents != 0 {
		e.events = d.Text()
	}
	if e.flags&sharesKey != 0 {
		e.keyShared = d.Byte()
	}
	if e.flags&hasPatch != 0 {
		e.edits = d.Text()
		e.baseShared = d.Byte()
		e.baseRest = d.Text()
	}
	return e
}

// extend completes an operation whose key has been read.
func (d *Decoder) extend(op *Op, e *encodedExtension, previousKey string) {
	op.UnixDeadline = e.flags&unixDeadline != 0
	op.Key = d.joinKey(previousKey, e.keyShared, op.Key, int64(e.keyShared))

	var patch *Patch
	if e.flags&hasPatch != 0 && d.admit(1, unsafe.Sizeof(Patch{}), minPatchedBytes) {
		patch = &Patch{Base: d.joinKey(op.Key, e.baseShared, e.baseRest, 0), Edits: e.edits}
	}
	if (e.events != "" || patch != nil) && d.admit(1, unsafe.Sizeof(opExtension{}), 0) {
		op.extend(opExtension{events: e.events, patch: patch})
	}
}

// joinKey returns the first shared bytes of other, followed by rest. cost is as for [Decoder.admit].
func (d *Decoder) joinKey(other string, shared byte, rest string, cost int64) string {
	if shared == 0 {
		return rest
	}

	if int(shared) > len(other) {
		d.Fail("key shares %d bytes with one of %d", shared, len(other))
	}
	if !d.admit(1, uintptr(int(shared)+len(rest)), cost) {
		return ""
	}
	return other[:shared] + rest
}
