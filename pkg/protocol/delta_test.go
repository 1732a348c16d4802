package protocol_test

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// configList decodes digits as four base-3 map versions. Version 0 omits the map.
func configList(digits int) []protocol.MapConfig {
	list := []protocol.MapConfig{}
	for id := range protocol.MapID(4) {
		if v := protocol.Version(digits % 3); v > 0 {
			list = append(list, protocol.MapConfig{Map: id, Version: v})
		}
		digits /= 3
	}
	return list
}

func TestDeltaCodec_ConvergesBetweenAnyTwoLists(t *testing.T) {
	for i := range 81 * 81 {
		before, now := configList(i/81), configList(i%81)
		var sender, receiver protocol.ConfigCodec
		first, _ := receiver.Merge(sender.Diff(before))
		changes := sender.Diff(now)
		second, ok := receiver.Merge(changes)
		require.True(t, ok)
		require.Equal(t, now, second)
		require.Equal(t, before, first, "Merge modified an earlier result")
		for _, r := range changes.Set {
			require.NotContains(t, before, r)
		}
		third, _ := receiver.Merge(sender.Diff(before))
		require.Equal(t, before, third, "reverting the list")
	}
}

func TestDeltaCodec_RejectsInconsistentDelta(t *testing.T) {
	type changes = protocol.Delta[protocol.MapConfig]
	oversized := make([]protocol.MapConfig, 4*protocol.MaxMaps+1)
	for i := range oversized {
		oversized[i].Map = protocol.MapID(i)
	}
	for name, c := range map[string]changes{
		"repeated":           {Seq: 0},
		"after a lost delta": {Seq: 2},
		"an unknown map":     {Seq: 1, Removed: []protocol.MapID{9}},
		"out of order":       {Seq: 1, Set: []protocol.MapConfig{{Map: 9}, {Map: 8}}},
		"a map twice":        {Seq: 1, Set: []protocol.MapConfig{{Map: 0}, {Map: 0}}},
		"too many":           {Seq: 1, Set: oversized},
	} {
		var receiver protocol.ConfigCodec
		_, ok := receiver.Merge(changes{Set: configList(1)})
		require.True(t, ok)
		_, ok = receiver.Merge(c)
		require.False(t, ok, name)
	}
}

// A field that the comparison omits would never be sent to the receiver.
func TestDeltaCodec_DiffCoversEveryField(t *testing.T) {
	requireEveryField[protocol.MapConfig](t)
	requireEveryField[protocol.MapReport](t)
}

func requireEveryField[T any, P protocol.Element[T]](t *testing.T) {
	t.Helper()
	for _, field := range reflect.VisibleFields(reflect.TypeFor[T]()) {
		if field.Type == reflect.TypeFor[protocol.RetiredField]() {
			continue
		}

		before := make([]T, 1)
		now := slices.Clone(before)
		setNonZero(t, reflect.ValueOf(&now[0]).Elem().FieldByIndex(field.Index))
		var sender protocol.DeltaCodec[T, P]
		sender.Diff(before)
		require.Equal(t, now, sender.Diff(now).Set, field.Name)
	}
}

// setNonZero sets v to an arbitrary non-zero value.
func setNonZero(t *testing.T, v reflect.Value) {
	t.Helper()
	switch {
	case v.CanInt():
		v.SetInt(1)
	case v.CanUint():
		v.SetUint(1)
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.String:
		v.SetString("x")
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case v.Kind() == reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), reflect.Zero(v.Type().Elem()))
	case v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1, 0)))
	default:
		require.Equal(t, reflect.Struct, v.Kind())
		setNonZero(t, v.Field(0))
	}
}
