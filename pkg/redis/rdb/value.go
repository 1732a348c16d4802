package rdb

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"understudy.example/pkg/redis/collection"
)

// ReadPayload visits the value in a reply of DUMP. It returns [ErrChecksum] before it has visited anything, but finds other
// faults only as it reaches them.
func ReadPayload(payload string, o Options, v Visitor) (_ Summary, err error) {
	defer catch(&err)

	size := int64(len(payload) - versionBytes - checksumBytes)
	if size < 0 {
		return Summary{}, ErrChecksum
	}
	input := strings.NewReader(payload)
	footer := decoderOf([]byte(payload[size:]))
	isValkey := footer.unsigned(versionBytes) >= firstValkeyVersion
	verifyChecksum(input, size+versionBytes, footer.unsigned(checksumBytes))

	r := valueReader{decoder: &decoder{input: input, size: size}, options: o, isValkey: isValkey, visitor: v}
	r.read(r.byte())
	expect(r.remaining() == 0, "bytes follow the value")
	return r.summary, nil
}

// valueReader reads one value.
type valueReader struct {
	*decoder
	options  Options
	isValkey bool
	visitor  Visitor
	summary  Summary
}

func (r *valueReader) read(code byte) {
	if code >= codeValkeyHashTTLs && r.isValkey != (code == codeValkeyHashTTLs) {
		fail(unknownType(code))
	}

	switch code {
	case codeString:
		r.begin(collection.TypeString)
		r.visitText(r.text())
	case codeList, codeListZiplist, codeListZiplists, codeListListpacks:
		r.begin(collection.TypeList)
		r.readList(code)
	case codeSet, codeSetIntegers, codeSetListpack:
		r.begin(collection.TypeSet)
		r.readSet(code)
	case codeHash, codeHashZiplist, codeHashListpack, codeValkeyHashTTLs, codeHashTTLs, codeHashListpackTTLs:
		r.begin(collection.TypeHash)
		r.readHash(code)
	case codeSortedSet, codeSortedSetText, codeSortedSetZiplist, codeSortedSetListpack:
		r.begin(collection.TypeSortedSet)
		r.readSortedSet(code)
	case codeModule:
		r.summary.Module = r.skipModuleData()
	default:
		if !isStream(code) {
			fail(unknownType(code))
		}
		r.begin(collection.TypeStream)
		r.readStream(code)
	}
}

func unknownType(code byte) error {
	return fmt.Errorf("unknown type %d: the data is corrupt, or uses a feature that Understudy lacks", code)
}

func (r *valueReader) begin(t collection.Type) {
	r.summary.Type = t
	if r.visitor.Begin != nil {
		r.visitor.Begin(t)
	}
}

// wantsElements reports whether the elements are still being visited. Otherwise texts and blocks are read as empty.
func (r *valueReader) wantsElements() bool { return r.visitor.Element != nil && !r.summary.IsTooLarge }

func (r *valueReader) text() []byte {
	if !r.wantsElements() {
		r.skipText()
		return nil
	}

	text, fits := r.textWithin(r.options.MaxBytes, r.visitor.Reserve)
	r.summary.IsTooLarge = !fits
	return text
}

func (r *valueReader) block(isZiplist bool) *block {
	if data := r.text(); r.wantsElements() {
		return newBlock(data, isZiplist)
	}
	return new(block)
}

func (r *valueReader) visit(e Element) {
	if r.wantsElements() {
		r.summary.Length++
		fail(r.visitor.Element(e))
	}
}

func (r *valueReader) visitText(text []byte) {
	if r.wantsElements() { // This spares an allocation for each element that is skipped.
		r.visit(Element{Parts: [][]byte{text}})
	}
}

func (r *valueReader) visitBlock(isZiplist bool) {
	for b := r.block(isZiplist); b.hasMore(); {
		r.visitText(b.text())
	}
}

func (r *valueReader) readList(code byte) {
	const plainNode, packedNode = 1, 2

	if code == codeListZiplist {
		r.visitBlock(true)
		return
	}
	for range r.length() {
		isPlain := code == codeList
		if code == codeListListpacks {
			kind := r.length()
			expect(kind == plainNode || kind == packedNode, "invalid node of a list")
			isPlain = kind == plainNode
		}

		if isPlain {
			r.visitText(r.text())
		} else {
			r.visitBlock(code == codeListZiplists)
		}
	}
}

func (r *valueReader) readSet(code byte) {
	switch code {
	case codeSetListpack:
		r.visitBlock(false)
	case codeSetIntegers:
		d := decoderOf(r.text())
		if !r.wantsElements() {
			return
		}

		width, count := d.unsigned(4), d.unsigned(4)
		expect((width == 2 || width == 4 || width == 8) && width*count == d.remaining(), "invalid set of integers")
		for range count {
			r.visitText(decimal(d.signed(width)))
		}
	default:
		for range r.length() {
			r.visitText(r.text())
		}
	}
}

func (r *valueReader) readHash(code byte) {
	var earliest int64
	if code == codeHashTTLs || code == codeHashListpackTTLs {
		earliest = r.signed(8)
	}

	if code == codeHashZiplist || code == codeHashListpack || code == codeHashListpackTTLs {
		for b := r.block(code == codeHashZiplist); b.hasMore(); {
			name, value := b.text(), b.text()
			var expiresAt int64
			if code == codeHashListpackTTLs {
				expiresAt = b.integer()
			}
			r.visitField(name, value, expiresAt)
		}
		return
	}

	for range r.length() {
		var expiresAt int64
		if code == codeHashTTLs {
			if delay := r.length(); delay > 0 {
				expiresAt = earliest + int64(delay) - 1
			}
		}
		name, value := r.text(), r.text()
		if code == codeValkeyHashTTLs {
			expiresAt = r.signed(8)
		}
		r.visitField(name, value, expiresAt)
	}
}

// visitField visits a field unless it has expired. expiresAt is not positive for a permanent one.
func (r *valueReader) visitField(name, value []byte, expiresAt int64) {
	if r.wantsElements() && (expiresAt <= 0 || expiresAt > r.options.Now) {
		r.summary.HasFieldTTLs = r.summary.HasFieldTTLs || expiresAt > 0
		r.visit(Element{Parts: [][]byte{name, value}})
	}
}

func (r *valueReader) readSortedSet(code byte) {
	if code == codeSortedSetZiplist || code == codeSortedSetListpack {
		for b := r.block(code == codeSortedSetZiplist); b.hasMore(); {
			r.visitMember(b.text(), parseScore(b.text()))
		}
		return
	}

	const infinity, negativeInfinity = 254, 255
	for range r.length() {
		name := r.text()
		if code == codeSortedSet {
			r.visitMember(name, math.Float64frombits(r.unsigned(8)))
			continue
		}

		switch size := r.byte(); size {
		case infinity:
			r.visitMember(name, math.Inf(1))
		case negativeInfinity:
			r.visitMember(name, math.Inf(-1))
		default:
			r.visitMember(name, parseScore(r.take(uint64(size))))
		}
	}
}

func parseScore(text []byte) float64 {
	score, err := strconv.ParseFloat(string(text), 64)
	expect(err == nil, "invalid score")
	return score
}

func (r *valueReader) visitMember(name []byte, score float64) {
	expect(!math.IsNaN(score), "invalid score")
	if r.wantsElements() {
		r.visit(Element{Parts: [][]byte{name}, Score: score})
	}
}

// skipModuleData returns the name of the data's type. Each part of the data has a tag, so it can be skipped without its
// module.
func (d *decoder) skipModuleData() string {
	const (
		alphabet                                   = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
		end, signed, unsigned, float, double, text = 0, 1, 2, 3, 4, 5
	)

	var name [9]byte
	id := d.length()
	for i := range name {
		name[i] = alphabet[id<<(6*i)>>58]
	}

	for {
		switch tag := d.length(); tag {
		case end:
			return string(name[:])
		case signed, unsigned:
			d.length()
		case float:
			d.skip(4)
		case double:
			d.skip(8)
		default:
			expect(tag == text, "invalid data of a module")
			d.skipText()
		}
	}
}
