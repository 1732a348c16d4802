package commands

import (
	"errors"
	"math"
	"math/big"
	"regexp"
	"strconv"
	"strings"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// Redis adds floats as x86 long doubles, so 0.1 + 0.2 gives 0.3, unlike in a float64. These are their parameters, with
// exponents as in [big.Float.MantExp].
const (
	longDoubleBits   = 64
	longDoubleMaxExp = 16384
	longDoubleMinExp = -16445
	// maxLongDoubleText is the length of the longest number that Redis parses.
	maxLongDoubleText = 5<<10 - 1
)

const (
	replyNotFloat  = resp.ErrorReply("ERR value is not a valid float")
	replyNotFinite = resp.ErrorReply("ERR increment would produce NaN or Infinity")
)

// floatSyntax matches the finite numbers of C's strtold, and infinitySyntax the infinite ones. Only zero is in range with a
// longer exponent.
var (
	floatSyntax    = regexp.MustCompile(`(?i)^[-+]?([0-9.]+(e[-+]?0*[0-9]{1,6})?|0x[0-9a-f.]+(p[-+]?0*[0-9]{1,6})?)$`)
	zeroSyntax     = regexp.MustCompile(`(?i)^[-+]?((0+\.?0*|\.0+)e|0x(0+\.?0*|\.0+)p)[-+]?[0-9]+$`)
	infinitySyntax = regexp.MustCompile(`(?i)^[-+]?inf(inity)?$`)
)

// longDoubleArg parses a number, or raises rejection.
func longDoubleArg(c *executor.Call, text string, rejection resp.ErrorReply) *big.Float {
	const parseSteps, digitSteps = 2000, 50

	c.Spend(int64(parseSteps + digitSteps*min(len(text), maxLongDoubleText)))
	n := parseLongDouble(text)
	executor.Check(n != nil, rejection)
	return n
}

// addFloats returns the sum of two numbers as Redis prints it.
func addFloats(c *executor.Call, x, y *big.Float) string {
	executor.Check(!x.IsInf() && !y.IsInf(), replyNotFinite)
	sum := x.Add(x, y)
	executor.Check(sum.MantExp(nil) <= longDoubleMaxExp, replyNotFinite)

	// Printing takes quadratic time in a negative exponent.
	if exponent := int64(sum.MantExp(nil)); exponent < 0 {
		c.Spend(exponent * exponent / 64)
	} else {
		c.Spend(8 * exponent)
	}

	text := strings.TrimSuffix(strings.TrimRight(sum.Text('f', 17), "0"), ".")
	if text == "-0" {
		return "0"
	}
	return text
}

// parseLongDouble returns nil if text is not a number, or is out of range.
func parseLongDouble(text string) *big.Float {
	switch {
	case len(text) > maxLongDoubleText:
		return nil
	case infinitySyntax.MatchString(text):
		return new(big.Float).SetInf(text[0] == '-')
	case zeroSyntax.MatchString(text):
		return new(big.Float).SetPrec(longDoubleBits)
	case !floatSyntax.MatchString(text):
		return nil
	}

	n, _, err := big.ParseFloat(text, 0, longDoubleBits, big.ToNearestEven)
	if err != nil || n.MantExp(nil) > longDoubleMaxExp {
		return nil
	}

	underflow := new(big.Float).SetMantExp(big.NewFloat(0.5), longDoubleMinExp) // the largest number that rounds to zero
	if n.Sign() != 0 && new(big.Float).Abs(n).Cmp(underflow) <= 0 {
		return nil
	}
	return n
}

// parseDouble accepts what C's strtod does, except NaN. isInRange is false if n has been rounded to zero or an infinity.
func parseDouble(c *executor.Call, text string) (n float64, isInRange, ok bool) {
	exponentLetters := "eE"
	if strings.ContainsAny(text, "xX") {
		exponentLetters = "pP"
		if !strings.ContainsAny(text, exponentLetters) {
			text += "p0"
		}
	}

	n, err := strconv.ParseFloat(text, 64)
	mantissa := text
	if i := strings.IndexAny(text, exponentLetters); i >= 0 {
		mantissa = text[:i]
	}
	isInRange = err == nil && (n != 0 || strings.Trim(mantissa, "+-.0xX") == "")
	c.Spend(doubleSteps(text, n, isInRange))

	if errors.Is(err, strconv.ErrSyntax) || math.IsNaN(n) || strings.Contains(text, "_") {
		return 0, false, false
	}
	return n, isInRange, true
}

// doubleSteps returns the work of parsing text as n. For many digits, and at the ends of the range, package strconv may fall
// back to arbitrary precision, which passes over the digits again for every few units of the binary exponent.
func doubleSteps(text string, n float64, isInRange bool) int64 {
	const (
		maxFastDigits, maxSlowDigits = 19, 800
		maxExponent                  = 1074
		smallestNormal               = 0x1p-1022

		byteSteps, exponentSteps, digitsPerStep = 8, 10, 16
	)

	_, exponent := math.Frexp(n)
	switch {
	case !isInRange:
		exponent = maxExponent
	case len(text) <= maxFastDigits && math.Abs(n) >= smallestNormal:
		exponent = 0
	}

	stepsPerUnit := exponentSteps + min(len(text), maxSlowDigits)/digitsPerStep
	return byteSteps*int64(len(text)) + int64(max(exponent, -exponent)*stepsPerUnit)
}
