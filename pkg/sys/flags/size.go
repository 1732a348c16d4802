package flags

import (
	"fmt"
	"math"
	"regexp"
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

// sizeWithUnit captures a size's number and the first letter of its unit.
var sizeWithUnit = regexp.MustCompile(`^(\w+|\d+\.\d+) ?([KMGTkmgt])[Ii]?[Bb]?$`)

// ParseSize returns the bytes in a size such as 256MiB or "1.5 GiB", rounded up to a whole byte. As in Docker, every unit
// is binary and may be in either case, so 256m and 256MB also mean 256 MiB.
//
// Docker's go-units would reject Kubernetes' 4Gi, read 1.5 as one byte, and return a negative size on overflow.
func ParseSize(text string) (int64, error) {
	number, shift := text, 0
	if match := sizeWithUnit.FindStringSubmatch(text); match != nil {
		number = match[1]
		shift = 10 * (1 + strings.Index("KMGT", strings.ToUpper(match[2])))
	}

	// A fraction requires a unit, so that the first word of an unquoted "1.5 GiB" is not taken for bytes.
	if shift > 0 && strings.Contains(number, ".") {
		units, err := strconv.ParseFloat(number, 64)
		if bytes := math.Ceil(math.Ldexp(units, shift)); err == nil && bytes < math.MaxInt64 {
			return int64(bytes), nil
		}
	}

	n, err := strconv.ParseInt(number, 10, 64)
	if err != nil { // Like integer flags, accept 1_000_000 and 0x10000.
		n, err = strconv.ParseInt(number, 0, 64)
	}
	if err != nil || n < 0 || n > math.MaxInt64>>shift {
		return 0, fmt.Errorf("%q is not a size: write the number and its unit as one word, such as 256MiB or 1.5GiB", text)
	}
	return n << shift, nil
}
