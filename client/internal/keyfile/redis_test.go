package keyfile

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParse_RejectsRedisFiles(t *testing.T) {
	for _, data := range []string{
		"REDIS0012\xfa\tredis-ver",
		"VALKEY080\xfa",
		"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n",
		"#TS:1700000000\r\n*3\r\n$3\r\nSET\r\n",
		"file appendonly.aof.1.base.rdb seq 1 type b\n",
		"SET a 1\nSET b c=d\n",
		"SET token YQ==\n",
		"# seed\nhset user name Robin\n",
	} {
		_, err := Parse("input", "", []byte(data))
		require.ErrorIs(t, err, errRedisFile, "%q", data)
	}

	for _, data := range []string{"REDIS6379=up", "REDIS_URL=redis://db", "SET a=1", "SET a = 1", "*2=4", "set up time=3"} {
		_, err := Parse("input", "", []byte(data))
		require.NoError(t, err, data)
	}
}
