package kv

import (
	"context"
	"encoding/json"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRevision_TextEncoding(t *testing.T) {
	for _, r := range []Revision{0, Empty, 1042, 1<<64 - 1} {
		b, err := json.Marshal(r)
		require.NoError(t, err)
		require.Equal(t, `"`+r.String()+`"`, string(b))
		var got Revision
		require.NoError(t, json.Unmarshal(b, &got))
		require.Equal(t, r, got)
	}
	for _, text := range []string{"", "+1", "-1", "01", "1.2", " 1", "1_0", "0x1", "18446744073709551616"} {
		_, err := ParseRevision(text)
		require.ErrorContains(t, err, "expected a number such as 1042", text)
	}
}

func TestErrorService_ReturnsError(t *testing.T) {
	wantErr := errors.New("no replica")
	var s Service = ErrorService{wantErr}
	_, err := s.Range(context.Background(), nil)
	require.Equal(t, wantErr, err)
	_, err = s.Txn(context.Background(), nil)
	require.Equal(t, wantErr, err)
	_, err = s.Watch(context.Background(), nil)
	require.Equal(t, wantErr, err)
}
