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
		require.Equal(t, test.allowed, User{Permission: test.permission, Map: test.on}.HasPermission(test.do, test.mapID), "%+v", test)
	}
}
