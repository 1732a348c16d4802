package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestList_GroupsKeysIntoFolders(t *testing.T) {
	f := newFixture(t, "a", "1", "b/1", "", "b/2/x", "", "c/1", "", "\xff/1", "")
	for query, want := range map[string]string{
		"limit=2":            `{"items":[{"key":"a","value":"1","etag":"\"2\""}],"prefixes":["b/"],"next":"b/"}`,
		"limit=2&after=b/":   `{"items":[],"prefixes":["c/","base64:_y8"]}`,
		"prefix=b/":          `{"items":[{"key":"b/1","value":"","etag":"\"3\""}],"prefixes":["b/2/"]}`,
		"prefix=b/&after=c/": `{"items":[],"prefixes":[]}`,
	} {
		require.JSONEq(t, want, f.do("GET", "/v1/kv?delimiter=/&"+query, "").Body.String(), query)
	}
}

func TestList_RejectsInvalidDelimiter(t *testing.T) {
	f := newFixture(t)
	longest := strings.Repeat("/", kv.MaxKey)
	require.Equal(t, http.StatusOK, f.do("GET", "/v1/kv?delimiter="+longest, "").Code)

	for query, detail := range map[string]string{"": "is empty", "/&revision=1": "omit the revision", longest + "/": "too long"} {
		requireError(t, f.do("GET", "/v1/kv?delimiter="+query, ""), http.StatusBadRequest, problem.BadRequest, detail)
	}
}
