package collection

import (
	"cmp"
	"crypto/sha256"
	"iter"
	"math"
	"slices"
	"sort"
)

// SortedSet is the view of an open sorted set.
//
// The main tree is ordered by score and name, and the index leads from a name to its score. Queues use whole jobs as
// names, so the index stores only a digest, and a prefix that is long enough for a scan to find the name quickly.
//
// A key must fit in a page, so a name above [MaxElement] is stored as its entry's value, which can overflow. In the key,
// its first KiB and its SHA-256 stand in for it. They also determine its place among the members with the same score.
type SortedSet struct{ *Collection }

// Member is a member of a sorted set. Its score must not be NaN.
type Member struct {
	Name  string
	Score float64
}

const (
	scoreBytes  = 8
	digestBytes = 16
	// minPrefixBytes is how much of a name the index has at least.
	minPrefixBytes = 24
	// orderedBytes is how much of a large name its key has. It is part of the format.
	orderedBytes = 1 << 10
	signBit      = 1 << 63
)

// scoreOrder maps scores to integers that are ordered alike.
func scoreOrder(score float64) uint64 {
	if score < 0 {
		return ^math.Float64bits(score)
	}
	return math.Float64bits(score) | signBit
}

func decodeScore(key string) float64 {
	order := readUint64(key)
	if order&signBit == 0 {
		return math.Float64frombits(^order)
	}
	return math.Float64frombits(order &^ signBit)
}

func isLargeName(name string) bool { return len(name) > MaxElement }

// sortName returns what follows the score in a member's key.
func sortName(name string) string {
	if !isLargeName(name) {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	return name[:orderedBytes] + string(sum[:])
}

func (m Member) key() string { return bigEndian(scoreOrder(m.Score)) + sortName(m.Name) }

func (m Member) entry() entry {
	if isLargeName(m.Name) {
		return entry{key: m.key(), value: m.Name}
	}
	return entry{key: m.key()}
}

func decodeMember(e entry) Member {
	return Member{Name: cmp.Or(e.value, after(e.key, scoreBytes)), Score: decodeScore(e.key)}
}

func (z SortedSet) digest(name string) string {
	z.main.source.Spend(nodeSteps + len(name))
	sum := sha256.Sum256([]byte(name))
	return string(sum[:digestBytes])
}

// digestOf returns the digest of the member in an entry of the main tree, without reading the rest of a large name.
func (z SortedSet) digestOf(e entry) string {
	if e.value == "" {
		return z.digest(after(e.key, scoreBytes))
	}

	var digest [digestBytes]byte // A substring would pin the page.
	copy(digest[:], after(e.key, scoreBytes+orderedBytes))
	return string(digest[:])
}

// Score returns a member's score.
func (z SortedSet) Score(name string) (score float64, found bool) {
	indexed, _, found := z.index.find(z.digest(name))
	if !found {
		return 0, false
	}
	return decodeScore(indexed.value), true
}

// Rank returns the number of members before m.
func (z SortedSet) Rank(m Member) int { return z.main.seek(target{key: m.key()}).rank }

// CountBelow returns the number of members with a lower score or, if orEqual is true, the same one.
func (z SortedSet) CountBelow(score float64, orEqual bool) int {
	order := scoreOrder(score)
	if orEqual {
		order++
	}
	return z.main.seek(target{key: bigEndian(order)}).rank
}

// CountBeforeName returns the number of members that are ordered before name or, if orEqual is true, have that name. The
// result is meaningful only if all members have the same score.
func (z SortedSet) CountBeforeName(name string, orEqual bool) int {
	// Only a member's name is replaced, so that a set without large members compares any bound exactly.
	if isLargeName(name) {
		if _, isMember := z.Score(name); isMember {
			name = sortName(name)
		}
	}
	if orEqual {
		name += "\x00"
	}

	return sort.Search(z.Len(), func(rank int) bool {
		p := z.main.seek(target{rank: rank})
		return after(p.leaf[p.index].key, scoreBytes) >= name
	})
}

// Range iterates over the members in s.
func (z SortedSet) Range(s Span) iter.Seq[Member] {
	return decodeAll(z.main.scan(s, 0), func(e entry) Member { return decodeMember(z.main.complete(e)) })
}

// Set adds a member, or changes its score, and reports whether it could. It fails only if another member has the same key,
// which takes a small name that was crafted from a large one. The open copy must then be discarded.
func (z SortedSet) Set(m Member) bool {
	digest := z.digest(m.Name)
	indexed, rank, found := z.index.find(digest)
	if found {
		z.main.delete(Member{m.Name, decodeScore(indexed.value)}.key())
	}

	e := m.entry()
	key := e.key
	p := z.main.seek(target{key: key})
	if p.index < len(p.leaf) && p.leaf[p.index].key == key {
		return false
	}

	prefix := indexedPrefix(key, p.leaf[max(0, p.index-1):min(p.index+1, len(p.leaf))])
	z.main.insert(target{key: key}, e)
	if found {
		z.index.replace(rank, prefix)
	} else {
		z.index.insert(target{key: digest}, entry{key: digest, value: prefix})
	}
	return true
}

// Fill is like [SortedSet.Set] for members with distinct names, and an empty set.
func (z SortedSet) Fill(members []Member) bool {
	entries := make([]entry, len(members))
	for i, m := range members {
		z.main.source.Spend(len(m.Name))
		entries[i] = m.entry()
	}
	z.main.sort(entries)

	index := make([]entry, len(entries))
	for i, e := range entries {
		if i > 0 && e.key == entries[i-1].key {
			return false
		}
		index[i] = entry{key: z.digestOf(e), value: indexedPrefix(e.key, entries[max(0, i-1):i])}
	}
	z.index.sort(index)

	z.main.insert(target{}, entries...)
	z.index.insert(target{}, index...)
	return true
}

// indexedPrefix returns the part of a member's key that the index stores, given its neighbors in the main tree.
func indexedPrefix(key string, neighbors []entry) string {
	length := min(len(key), scoreBytes+minPrefixBytes)
	for _, neighbor := range neighbors {
		length = max(length, distinguishingLength(key, neighbor.key))
	}
	return key[:length]
}

// Delete deletes a member, and reports whether it existed.
func (z SortedSet) Delete(name string) bool {
	indexed, rank, found := z.index.find(z.digest(name))
	if found {
		z.index.remove(rank, rank+1)
		z.main.delete(Member{name, decodeScore(indexed.value)}.key())
	}
	return found
}

// Remove deletes the members in s. Unless that is all of them, it must read them to update the index.
func (z SortedSet) Remove(s Span) {
	if s.Len() == z.Len() {
		z.index.remove(0, z.index.root.count)
	} else {
		var digests []string
		for e := range z.main.scan(s, 0) {
			z.main.source.Charge(digestBytes)
			digests = append(digests, z.digestOf(e))
		}

		slices.Sort(digests)
		prefetch := func(batch []string) { prefetchKeys(&z.index, batch, func(key string) string { return key }) }
		for _, key := range batched(z.Collection, digests, prefetch) {
			z.index.delete(key)
		}
	}
	z.main.remove(s.From, s.To)
}

// Each iterates over names, and reads the pages with the scores of many of them together.
func (z SortedSet) Each(names []string) iter.Seq2[int, string] {
	return batched(z.Collection, names, func(batch []string) { prefetchKeys(&z.index, batch, z.digest) })
}

// EachChange is like [SortedSet.Each] for members that will be set or deleted.
func (z SortedSet) EachChange(members []Member) iter.Seq2[int, Member] {
	return batched(z.Collection, members, func(batch []Member) {
		prefetchKeys(&z.index, batch, func(m Member) string { return z.digest(m.Name) })

		affected := slices.Clone(batch)
		for _, m := range batch {
			if score, found := z.Score(m.Name); found {
				affected = append(affected, Member{m.Name, score})
			}
		}
		prefetchKeys(&z.main, affected, Member.key)
	})
}

// Scan is like [Hash.Scan]. A step ends after a large member, because several may not fit in one reply.
func (z SortedSet) Scan(cursor uint64, count int) (members []Member, next uint64) {
	entries, next := z.index.scanFrom(cursor, count)
	prefetch := func(batch []entry) {
		partial := slices.DeleteFunc(slices.Clone(batch), z.hasWholeName)
		prefetchKeys(&z.main, partial, func(e entry) string { return e.value })
	}

	isFull := false
	for i, indexed := range batched(z.Collection, entries, prefetch) {
		if isFull && indexed.cursor() > entries[i-1].cursor() {
			return members, indexed.cursor()
		}
		if m, found := z.resolve(indexed); found {
			members = append(members, m)
			isFull = isFull || isLargeName(m.Name)
		}
	}
	return members, next
}

// hasWholeName reports whether the prefix in an entry of the index contains all of its member's name.
func (z SortedSet) hasWholeName(indexed entry) bool {
	return z.digest(after(indexed.value, scoreBytes)) == indexed.key
}

// resolve returns the member to which an entry of the index leads.
func (z SortedSet) resolve(indexed entry) (_ Member, found bool) {
	if z.hasWholeName(indexed) {
		return decodeMember(entry{key: indexed.value}), true
	}

	candidates := Span{From: z.main.seek(target{key: indexed.value}).rank, To: z.Len()}
	for e := range z.main.scan(candidates, 0) {
		if z.digestOf(e) == indexed.key {
			m := decodeMember(z.main.complete(e))
			z.main.source.Charge(len(m.Name))
			return m, true
		}
	}
	return Member{}, false
}
