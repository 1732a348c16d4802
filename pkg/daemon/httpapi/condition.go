package httpapi

import (
	"net/http"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

const (
	keyIfMatch     = "If-Match"
	keyIfNoneMatch = "If-None-Match"

	// maxTags is how many ETags a condition may list.
	maxTags = 100
)

// conditions reads the conditions of a request on a key (RFC 9110 section 13.1). The ETag of
// an entry is the revision of its last write, in quotes.
func conditions(h http.Header, key string) (match, noneMatch *kv.Cond, err error) {
	// A weak tag never satisfies If-Match, which compares strongly.
	if match, err = tags(h, keyIfMatch, key, false); err == nil {
		noneMatch, err = tags(h, keyIfNoneMatch, key, true)
	}
	return match, noneMatch, err
}

// ifs lists the conditions that were given.
func ifs(conds ...*kv.Cond) (out []kv.Cond) {
	for _, c := range conds {
		if c != nil {
			out = append(out, *c)
		}
	}
	return out
}

// tags reads a header that is "*" or a list of entity tags. Tags that no entry can have are
// left out: such a list may be empty, and then no entry matches.
func tags(h http.Header, name, key string, weak bool) (*kv.Cond, error) {
	values, ok := h[name]
	if !ok {
		return nil, nil
	}
	excludes := name == keyIfNoneMatch
	rest := strings.TrimSpace(strings.Join(values, ","))
	if rest == "*" {
		c := kv.Exists(key)
		if excludes {
			c = kv.Absent(key)
		}
		return &c, nil
	}
	c := &kv.Cond{Key: key, Target: kv.TargetMod, Is: kv.Equal}
	if excludes {
		c.Is = kv.NotEqual
	}
	for n := 0; rest != ""; n++ {
		if n == maxTags {
			return nil, problem.Errorf(problem.BadRequest, "%s lists more than %d ETags", name, maxTags)
		}
		tag, isWeak, after, ok := cutTag(rest)
		if !ok {
			return nil, badTags(name, values)
		}
		if rev, err := kv.ParseRevision(tag); err == nil && rev > 0 && (weak || !isWeak) {
			c.Numbers = append(c.Numbers, uint64(rev))
		}
		rest = strings.TrimLeft(after, " \t")
		if rest != "" && rest[0] != ',' {
			return nil, badTags(name, values)
		}
		rest = strings.TrimLeft(rest, ", \t")
	}
	return c, nil
}

func badTags(name string, values []string) error {
	text := strings.Join(values, ",")
	return problem.Errorf(problem.BadRequest, "%s is %s: it is * or a list of ETags in double quotes, for example \"1042\"", name, kv.Quote(text))
}

// cutTag reads the entity tag that s begins with.
func cutTag(s string) (tag string, weak bool, rest string, ok bool) {
	s, weak = strings.CutPrefix(s, "W/")
	s, ok = strings.CutPrefix(s, `"`)
	if !ok {
		return "", weak, "", false
	}
	tag, rest, ok = strings.Cut(s, `"`)
	return tag, weak, rest, ok
}

func etag(r kv.Revision) string {
	var text [24]byte
	return string(append(strconv.AppendUint(append(text[:0], '"'), uint64(r), 10), '"'))
}
