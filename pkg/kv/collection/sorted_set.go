package collection

import (
	"crypto/sha256"
	"iter"
	"math"
	"slices"
)

// SortedSet is the view of an open sorted set.
//
// The main tree is ordered by score and name, and the index leads from a name to its score. Queues use whole jobs as
// names, so the index stores only a digest, and a prefix that is long enough for a scan to find the name quickly.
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
	signBit        = 1 << 63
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

func (m Member) key() string { return bigEndian(scoreOrder(m.Score)) + m.Name }

func decodeMember(e entry) Member {
	return Member{Name: after(e.key, scoreBytes), Score: decodeScore(e.key)}
}

func (z SortedSet) digest(name string) string {
	z.main.source.Spend(nodeSteps + len(name))
	sum := sha256.Sum256([]byte(name))
	return string(sum[:digestBytes])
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

// At returns the member with a rank.
func (z SortedSet) At(rank int) Member { return decodeMember(z.main.at(rank)) }

// Range iterates over the members in s.
func (z SortedSet) Range(s Span) iter.Seq[Member] { return decodeAll(z.main.scan(s, 0), decodeMember) }

// Set adds a member, or changes its score.
func (z SortedSet) Set(m Member) {
	z.Delete(m.Name)

	key := m.key()
	p := z.main.seek(target{key: key})
	length := min(len(key), scoreBytes+minPrefixBytes)
	for _, neighbor := range p.leaf[max(0, p.index-1):min(p.index+1, len(p.leaf))] {
		length = max(length, distinguishingLength(key, neighbor.key))
	}

	indexKey := z.digest(m.Name)
	z.main.insert(target{key: key}, entry{key: key})
	z.index.insert(target{key: indexKey}, entry{key: indexKey, value: key[:length]})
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
		for m := range z.Range(s) {
			z.main.source.Charge(digestBytes)
			digests = append(digests, z.digest(m.Name))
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

// Scan is like [Hash.Scan].
func (z SortedSet) Scan(cursor uint64, count int) (members []Member, next uint64) {
	entries, next := z.index.scanFrom(cursor, count)

	var partial []entry
	for _, e := range entries {
		if m := decodeMember(entry{key: e.value}); z.digest(m.Name) == e.key {
			members = append(members, m)
		} else {
			partial = append(partial, e)
		}
	}

	prefetch := func(batch []entry) { prefetchKeys(&z.main, batch, func(e entry) string { return e.value }) }
	for _, e := range batched(z.Collection, partial, prefetch) {
		for m := range z.Range(Span{From: z.main.seek(target{key: e.value}).rank, To: z.Len()}) {
			if z.digest(m.Name) == e.key {
				z.main.source.Charge(len(m.Name))
				members = append(members, m)
				break
			}
		}
	}
	return members, next
}
