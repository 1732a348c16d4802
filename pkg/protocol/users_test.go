package protocol

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUser_PermissionsIncludeWeakerOnes(t *testing.T) {
	one, other := new(MapID(1)), new(MapID(2))
	for _, test := range []struct {
		can   Permission
		on    *MapID
		do    Permission
		where *MapID
		may   bool
	}{
		{MayRead, nil, MayRead, nil, true},
		{MayRead, nil, MayRead, one, true},
		{MayRead, nil, MayWrite, one, false},
		{MayWrite, nil, MayRead, nil, true},
		{MayWrite, nil, MayAdmin, nil, false},
		{MayAdmin, nil, MayWrite, one, true},
		{MayWrite, one, MayWrite, one, true},
		{MayWrite, one, MayRead, other, false},
		{MayWrite, one, MayRead, nil, false},
		{"", nil, MayRead, nil, false},
		{MayAdmin, nil, "", nil, false},
	} {
		require.Equal(t, test.may, User{Can: test.can, Map: test.on}.May(test.do, test.where), "%+v", test)
	}
}
