package cluster

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestDifference_ReportsFirstMismatch(t *testing.T) {
	one, two := "1", "2"
	list := []wire.Item{{Key: "a", Value: &one, ETag: `"1.1"`}, {Key: "b", Base64: &one, ETag: `"1.2"`}}
	require.Empty(t, firstDifference(list, list))
	require.Empty(t, firstDifference(nil, nil))
	for want, other := range map[string][]wire.Item{
		`only the first has "b"`:     {list[0]},
		`only the second has "c"`:    {list[0], list[1], {Key: "c"}},
		`"a" at "1.1", "b" at "1.2"`: {list[1], list[0]},
		`"a" at "1.1", "a" at "1.3"`: {{Key: "a", Value: &one, ETag: `"1.3"`}, list[1]},
		`"a" at "1.1", "a" at "1.1"`: {{Key: "a", Value: &two, ETag: `"1.1"`}, list[1]},
		`"b" at "1.2", "b" at "1.2"`: {list[0], {Key: "b", Value: &one, ETag: `"1.2"`}},
	} {
		require.Equal(t, want, firstDifference(list, other))
	}
}

func TestNewProcesses_AppliesRoutes(t *testing.T) {
	opts := testOptions(t)
	opts.Route = func(from, to, address string) (string, error) { return from + ">" + to + "@" + address, nil }
	all, err := newProcesses(opts, []string{"m"}, []string{"a", "b"})
	require.NoError(t, err)
	require.Subset(t, all[0].args, []string{"-advertise", ">m1@m", "-listen", "m"})
	require.Subset(t, all[1].args, []string{"-monitors", "app1>m1@m", "-advertise", ">app1@a"})
	require.Subset(t, all[2].args, []string{"-monitors", "app2>m1@m", "-advertise", ">app2@b", "-listen", "b"})

	opts.Route = func(from, to, _ string) (string, error) {
		if from == "" {
			return "", errors.New("no route")
		}
		return to, nil
	}
	_, err = newProcesses(opts, []string{"m"}, []string{"a"})
	require.EqualError(t, err, "route to m1: no route")
	opts.Route = func(from, to, _ string) (string, error) {
		if from == "" {
			return to, nil
		}
		return "", errors.New("no route")
	}
	_, err = newProcesses(opts, []string{"m"}, []string{"a"})
	require.EqualError(t, err, "route from app1 to m1: no route")
}

func TestConfirmMove_NamesPreviousAddress(t *testing.T) {
	o := Options{Dir: t.TempDir(), ConfirmMoves: true}
	for _, start := range []struct {
		address string
		want    []string
	}{
		{"a:1", nil},
		{"a:1", nil},
		{"a:2", []string{"-moved-from", "a:1"}},
		{"a:2", []string{"-moved-from", "a:1"}},
		{"a:1", []string{"-moved-from", "a:2"}},
	} {
		flags, err := o.confirmMove("m1", start.address)
		require.NoError(t, err)
		require.Equal(t, start.want, flags)
	}
}
