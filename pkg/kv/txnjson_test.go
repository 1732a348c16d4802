package kv

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

const txnWithAllFields = ` { "if" : [ {"key":"a","etag":"\"7\""} , {"etag":"8","key":"b"}, {"key":"c","exists":true},
	{"key":"d","exists":false}, {"key":"e","value":""}, {"key":"base64:_w","base64":"/w=="} ],
	"then": [{"key":"a","value":"\u00e9","delete":false}, {"key":"b","base64":"AP8=","ttl":"1m"}, {"key":"c","delete":true},
	{"key":"n","increment":"-2","ttl":"60"}] } `

func TestParseTxn_Valid(t *testing.T) {
	got, err := ParseTxn([]byte(txnWithAllFields))
	require.NoError(t, err)
	require.Equal(t, &Txn{
		If: []Cond{
			{Key: "a", Target: TargetMod, Numbers: []uint64{7}},
			{Key: "b", Target: TargetMod, Numbers: []uint64{8}},
			Exists("c"),
			Absent("d"),
			{Key: "e", Target: TargetValue},
			{Key: "\xff", Target: TargetValue, Value: "\xff"},
		},
		Then: []Op{
			{Kind: OpPut, Key: "a", Value: "é"},
			{Kind: OpPut, Key: "b", Value: "\x00\xff", TTL: time.Minute},
			{Kind: OpDelete, Key: "c"},
			{Kind: OpPut, Key: "n", Value: "-2", Increment: true, TTL: time.Minute},
		},
	}, got)
}

func TestParseTxn_Errors(t *testing.T) {
	const then = `"then":[{"key":"a","value":"1"}]`
	condition := func(text string) string { return `{"if":[` + text + `],` + then + `}` }
	change := func(text string) string { return `{"then":[` + text + `]}` }
	for _, c := range [][2]string{
		{``, "end of input at byte 0 while reading an object"},
		{`{}`, "has no changes"},
		{change(``), "has no changes"},
		{`{` + then + `}{}`, "expected end of input"},
		{`{` + then + `,}`, "invalid character ',' at start of value at byte 33"},
		{`{` + then, "end of input at byte 33 while reading an object"},
		{`{"then" []}`, "(expecting ':') at byte 8"},
		{`{"If":[],` + then + `}`, `"If" at byte 1: valid fields are if, then`},
		{`{"if":[],"if":[],` + then + `}`, `duplicate field "if" at byte 9`},
		{`{"if":null,` + then + `}`, "expected an array"},
		{condition(`{"key":"a"}`), "exactly one of etag"},
		{condition(`{"key":"a","exists":true,"value":"1"}`), "exactly one of etag"},
		{condition(`{"exists":true}`), "key is empty"},
		{condition(`{"key":"a","exists":"true"}`), "expected true or false"},
		{condition(`{"key":"a","etag":7}`), "expected a string"},
		{condition(`{"key":"a","etag":""}`), "expected a revision"},
		{condition(`{"key":"a","etag":"0"}`), "expected a revision"},
		{condition(`{"key":"a","etag":"W/\"7\""}`), "expected a revision"},
		{condition(`{"key":"a","base64":"_w"}`), "invalid base64 for key"},
		{condition(`{"key":"a","ttl":"1s"}`), "unknown field"},
		{change(`{"key":"a","increment":"1","value":"1"}`), "exactly one of value"},
		{change(`{"key":"a","increment":""}`), "64-bit integer"},
		{change(`{"key":"a","increment":"1.5"}`), "64-bit integer"},
		{change(`{"key":"a","increment":1}`), "expected a string"},
		{change(`{"key":"a"}`), "exactly one of value"},
		{change(`{"key":"a","delete":false}`), "exactly one of value"},
		{change(`{"key":"a","delete":true,"value":""}`), "exactly one of value"},
		{change(`{"key":"a","value":null}`), "expected a string"},
		{change(`{"key":"a","value":"\ud800"}`), "surrogate"},
		{change(`{"key":"a","value":"` + "\xff" + `"}`), "invalid UTF-8"},
		{change(`{"key":"a","value":"1","ttl":"0s"}`), "use a positive duration"},
		{change(`{"key":"a","value":"1","ttl":"-1s"}`), "use a positive duration"},
		{change(`{"key":"a","value":"1","ttl":""}`), "use a positive duration"},
		{change(`{"key":"a","delete":true,"ttl":"1s"}`), "not allowed on a delete"},
		{change(`{"key":"a","delete":true},{"key":"base64:YQ","value":""}`), "written twice"},
		{change(`{"key":"a","delete":true},`), "invalid character ',' at start of value at byte 34"},
	} {
		_, err := ParseTxn([]byte(c[0]))
		require.ErrorContains(t, err, c[1], c[0])
		require.Equal(t, problem.BadRequest, problem.CodeOf(err), c[0])
	}
}

func FuzzParseTxn(f *testing.F) {
	f.Add([]byte(txnWithAllFields))
	f.Fuzz(func(t *testing.T, text []byte) {
		txn, err := ParseTxn(text)
		if err != nil {
			require.NotEmpty(t, problem.CodeOf(err))
			return
		}
		var items struct{ If, Then []any }
		require.NoError(t, json.Unmarshal(text, &items))
		require.Len(t, txn.If, len(items.If))
		require.Len(t, txn.Then, len(items.Then))
	})
}
