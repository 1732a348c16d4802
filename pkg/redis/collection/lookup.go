package collection

import (
	"crypto/sha256"
	"strconv"
	"strings"
)

// Lookup returns a preview of one element, which has no rows if that does not exist. name is a field or a member, the
// ID of a stream's entry, or an index into a list, which counts from the end if it is negative.
func (r *Reader) Lookup(name string) (*Preview, error) {
	s := r.newSearch()
	elements := s.lookup(name)
	if s.err != nil {
		return nil, s.err
	}
	return r.newPreview(elements), nil
}

func (s *search) lookup(name string) []element {
	c := s.reader.value.Collection
	switch c.kind {
	case TypeHash, TypeSet:
		return s.find(fieldKey(name))
	case TypeSortedSet:
		return s.findMember(name)
	case TypeStream:
		return s.findID(name)
	case TypeList, TypeString:
	}

	index, err := strconv.Atoi(name)
	if index < 0 {
		index += c.Len()
	}
	if err != nil || index < 0 || index >= c.Len() {
		return nil
	}
	return []element{s.at(index)}
}

func (s *search) find(key string) []element {
	e, rank := s.seek(s.main(), target{key: key})
	if e.key != key {
		return nil
	}
	return []element{{e, rank}}
}

func (s *search) findMember(name string) []element {
	sum := sha256.Sum256([]byte(name))
	digest := string(sum[:digestBytes])

	indexed, _ := s.seek(&s.reader.value.Collection.index, target{key: digest})
	if indexed.key != digest {
		return nil
	}
	return s.find(Member{Name: name, Score: decodeScore(indexed.value)}.key())
}

// findID accepts an ID without a sequence number, which then is 0 as in Redis.
func (s *search) findID(text string) []element {
	first, second, hasSequence := strings.Cut(text, "-")
	if !hasSequence {
		second = "0"
	}

	milliseconds, firstErr := strconv.ParseUint(first, 10, 64)
	sequence, secondErr := strconv.ParseUint(second, 10, 64)
	if firstErr != nil || secondErr != nil {
		return nil
	}
	return s.find(StreamID{milliseconds, sequence}.key())
}
