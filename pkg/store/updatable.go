package store

import (
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Updatable reports whether key may be set and deleted. Without a profile, every key
// may.
func (p *Profile) Updatable(key string) bool {
	if p == nil {
		return true
	}
	if p.readOnly[key] {
		return false
	}
	if !p.refuseRest {
		return true
	}
	_, ok := p.initial[key]
	return ok
}

// check refuses a resolved transaction that writes a key which cannot be updated. The
// error names all such keys, and those that can be updated.
func (p *Profile) check(s *state, t *kv.Txn) error {
	if p == nil {
		return nil
	}
	var refused []string
	left := s.Len() + maxLooks
	each(t, func(op *kv.Op) bool {
		if op.Kind == kv.OpPut || op.End == "" {
			if !p.Updatable(op.Key) {
				refused = append(refused, op.Key)
			}
			return true
		}
		s.ascend(op.Key, op.End, func(e *packed) bool {
			if !p.Updatable(e.key()) {
				refused = append(refused, e.key())
			}
			left--
			return left >= 0
		})
		return left >= 0
	})
	if left < 0 {
		return s.tooManyLooks()
	}
	if len(refused) == 0 {
		return nil
	}
	noun := "key "
	if len(refused) > 1 {
		noun = "keys "
	}
	return problem.Errorf(problem.NotUpdatable, "%s%s cannot be updated, so nothing was: %s", noun, quoteAll(refused), p.allowed())
}

// allowed describes which keys can be updated.
func (p *Profile) allowed() string {
	var keys []string
	for key := range p.initial {
		if !p.readOnly[key] {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	if !p.refuseRest {
		text := "every key can be updated except " + quoteAll(p.readOnlyKeys())
		if len(keys) > 0 {
			text += "; of the initial keys " + quoteAll(keys)
		}
		return text
	}
	if len(keys) == 0 {
		return "the profile lets no key be updated"
	}
	return "the keys that can be updated are " + quoteAll(keys)
}

// maxListed bounds the keys that an error message names.
const maxListed = 20

// quoteAll lists the first maxListed keys for an error message, and the number of the
// others.
func quoteAll(keys []string) string {
	var b strings.Builder
	for i, k := range keys {
		if i == maxListed {
			b.WriteString(" and " + strconv.Itoa(len(keys)-i) + " more")
			break
		}
		if i > 0 {
			b.WriteString(", ")
		}
		b.WriteString(kv.Quote(k))
	}
	return b.String()
}
