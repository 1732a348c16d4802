package uiserver

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/fakemap"
)

// recordingReplica records the entries that it returns.
type recordingReplica struct {
	kv.Service
	entries []*kv.Entry
}

func (r *recordingReplica) Range(ctx context.Context, request *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := r.Service.Range(ctx, request)
	if err != nil {
		return nil, err
	}
	r.entries = append(r.entries, res.Entries...)
	return res, nil
}

func TestFolders_AreCountedWithoutReadingKeys(t *testing.T) {
	m := fakemap.New("app1")
	for i := range 3 * maxRows {
		do(t, m, put(fmt.Sprintf(":1:session%03d", i), "v"))
	}
	do(t, m, put(":1:views:home", "v"))

	replica := &recordingReplica{Service: m}
	want := Row{Key: ":", Name: ":1:", Folder: true, Prefix: ":1:", Count: 3*maxRows + 1, FirstKey: &Excerpt{Size: 10, Text: "session000"}}
	require.Equal(t, []Row{want}, readData(t, replica, "delimiter=:").Rows)
	require.Len(t, replica.entries, 2, "the folder and its first key")
	require.Empty(t, replica.entries[1].Value)
}

func TestFolders_EncodeFirstKeyLikeOtherNames(t *testing.T) {
	filler := strings.Repeat("x", maxPreviewBytes-1)
	for name, want := range map[string]string{
		"\xff\x00":    kv.KeyText("\xff\x00"),
		"base64:YQ":   kv.KeyText("base64:YQ"),
		filler + "éé": filler + "é",
	} {
		m := fakemap.New("app1")
		do(t, m, put("a/"+name, "v"))
		require.Equal(t, want, readData(t, m, "").Rows[0].FirstKey.Text)
	}
}

func TestFolders_MergeBareDelimiterWithOnlySubfolder(t *testing.T) {
	for keys, want := range map[string]string{
		":1:a :1:b z": ":1:",
		":1:a:b":      ":1:",
		":1:":         ":1:",
		":1:a :2:a":   ":",
		":1:a :z":     ":",
		": :1:a":      ":",
		"a:1:b":       "a:",
	} {
		m := fakemap.New("app1")
		for key := range strings.FieldsSeq(keys) {
			do(t, m, put(key, "v"))
		}
		require.Equal(t, want, readData(t, m, "delimiter=:").Rows[0].Prefix, keys)
	}
}

func TestFolders_AreListedIfCountingIsSlow(t *testing.T) {
	for delay, want := range map[time.Duration]int{detailTimeout - 1: 1, detailTimeout + 1: 0} {
		synctest.Test(t, func(t *testing.T) {
			m := fakemap.New("app1")
			do(t, m, put("a/k", "v"))
			do(t, m, put("b/k", "v"))

			rows := readData(t, racingReplica{m, "a/", func() { time.Sleep(delay) }}, "").Rows
			require.Equal(t, 1, rows[0].Count)
			require.Equal(t, "b/", rows[1].Prefix)
			require.Equal(t, want, rows[1].Count)
		})
	}
}
