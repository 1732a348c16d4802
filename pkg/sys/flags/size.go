package flags

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// SizeVar defines a byte size flag that accepts values such as 1048576, 256MiB or 1G. If the flag is not set, *p is
// unchanged. The help shows no default.
func SizeVar(fs *pflag.FlagSet, p *int64, name, usage string) {
	fs.Func(name, usage, func(text string) error {
		n, err := ParseSize(text)
		if err != nil {
			return err
		}
		*p = n
		return nil
	})
}

// ParseSize returns the bytes in a size such as 256MiB. As in systemd and Docker, 256M is binary too, and as in Docker,
// so is 256m. 256MB is rejected, because programs disagree about its meaning.
func ParseSize(text string) (int64, error) {
	digits, shift := text, 0
	for i, unit := range []string{"KiB", "MiB", "GiB", "TiB"} {
		for _, suffix := range []string{unit, unit[:1], strings.ToLower(unit[:1])} {
			if number, ok := strings.CutSuffix(text, suffix); ok {
				digits, shift = number, 10*(i+1)
			}
		}
	}

	n, err := strconv.ParseInt(digits, 10, 64)
	if err != nil { // Like integer flags, accept 1_000_000 and 0x10000.
		n, err = strconv.ParseInt(digits, 0, 64)
	}
	if err != nil || n < 0 || n > math.MaxInt64>>shift {
		return 0, fmt.Errorf("%q is not a whole number of bytes, KiB, MiB, GiB or TiB, such as 256MiB or 1G", text)
	}
	return n << shift, nil
}
