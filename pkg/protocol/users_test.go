package protocol

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUser_PermissionsIncludeWeakerOnes(t *testing.T) {
	one, other := new(MapID(1)), new(MapID(2))
	for _, test := range []struct {
		permission Permission
		on         *MapID
		do         Permission
		mapID      *MapID
		allowed    bool
	}{
		{PermRead, nil, PermRead, nil, true},
		{PermRead, nil, PermRead, one, true},
		{PermRead, nil, PermWrite, one, false},
		{PermWrite, nil, PermRead, nil, true},
		{PermWrite, nil, PermAdmin, nil, false},
		{PermAdmin, nil, PermWrite, one, true},
		{PermWrite, one, PermWrite, one, true},
		{PermWrite, one, PermRead, other, false},
		{PermWrite, one, PermRead, nil, false},
		{"", nil, PermRead, nil, false},
		{PermAdmin, nil, "", nil, false},
	} {
		grant := Grant{Permission: test.permission, Map: AllMaps}
		if test.on != nil {
			grant = Grant{Permission: test.permission, Map: "one", MapID: *test.on}
		}
		require.Equal(t, test.allowed, User{Grants: []Grant{grant}}.HasPermission(test.do, test.mapID), "%+v", test)
	}
}

func TestUser_StrongestApplicableGrantWins(t *testing.T) {
	reader := User{Grants: []Grant{{PermRead, AllMaps, 0}, {PermWrite, "one", 1}}}
	require.True(t, reader.HasPermission(PermWrite, new(MapID(1))))
	require.True(t, reader.HasPermission(PermRead, new(MapID(2))))
	require.False(t, reader.HasPermission(PermWrite, new(MapID(2))))
	require.False(t, reader.HasPermission(PermWrite, nil))

	writer := User{Grants: []Grant{{PermWrite, AllMaps, 0}, {PermRead, "one", 1}}}
	require.True(t, writer.HasPermission(PermWrite, new(MapID(1))))
}

func TestUser_WithoutGrantsHasNoAccess(t *testing.T) {
	for _, id := range []*MapID{nil, new(DefaultMap), new(MapID(1)), new(NoMapID)} {
		require.False(t, User{}.HasPermission(PermRead, id))
		require.False(t, User{Grants: []Grant{{}}}.HasPermission(PermRead, id))
	}
}
