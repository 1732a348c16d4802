package redis

import (
	"cmp"
	"fmt"
	"math"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// The last digits of a stored distance can differ, so those go to a key whose scores are never read.
const geospatialTemplates = `GEOADD places {longitude latitude place}
	GEOADD places [NX|XX] [CH|XX] longitude latitude place [longitude latitude place]
	GEOPOS|GEOHASH places [place] [place]
	GEODIST places place place [unit]
	GEOSEARCH places FROMMEMBER place BYRADIUS length unit [ASC|DESC] [COUNT count] [WITHCOORD] [WITHDIST] [WITHHASH]
	GEOSEARCH places BYBOX length length unit FROMLONLAT longitude latitude [COUNT count ANY] [DESC] [WITHDIST|STOREDIST]
	GEOSEARCH places [FROMMEMBER place] [FROMLONLAT 13 52] [BYRADIUS length unit] [BYBOX length length unit] ASC|ANY
	GEOSEARCHSTORE PLACES1 places FROMLONLAT longitude latitude BYRADIUS length unit [COUNT count] [DESC|ANY|WITHHASH]
	GEOSEARCHSTORE DISTANCES places FROMMEMBER place BYBOX length length unit [COUNT count] STOREDIST
	GEORADIUS|GEORADIUS_RO places longitude latitude length unit [WITHDIST|ASC] [COUNT count] [STORE PLACES1]
	GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO places place length unit [WITHCOORD|DESC] [COUNT count ANY] [STORE PLACES1]
	GEORADIUS places longitude latitude length unit [STORE PLACES1] STOREDIST DISTANCES
	ZRANGE DISTANCES 0 -1`

// geospatialArgument is like [generator.argument]. No two places are equally far from a third, so their order is defined.
func (g *generator) geospatialArgument(word string) string {
	switch word {
	case "places":
		return g.usually(g.word("PLACES0 PLACES0 PLACES1"), "MISSING", "list0")
	case "place":
		return g.usually(g.word("0 1 2 3"), g.element()) + g.word("a b c")
	case "longitude":
		if g.oneIn(100) {
			return g.word("180.1 -inf x")
		}
		return g.usually(fmt.Sprint(13+g.NormFloat64()), "180", "-180", "179.9", "-179.9", "0")
	case "latitude":
		if g.oneIn(100) {
			return g.word("85.06 -90 nan")
		}
		return g.usually(fmt.Sprint(52+g.NormFloat64()), fmt.Sprint(85-g.Float64()), fmt.Sprint(g.Float64()-85))
	case "length":
		return g.usually(g.word("60 150.5 400 9000 200000"), "0", "-1", "inf", "x")
	case "unit":
		return g.usually(g.word("km km KM mi m ft"), "yd")
	}
	return word
}

// isSameCoordinate reports whether two elements of a geospatial reply are the same number. Redis sometimes prints 17 digits
// where 16 identify it, or chooses another last digit.
func isSameCoordinate(r request, redis, ours reply) bool {
	a, b := cmp.Or(redis.data, redis.text), cmp.Or(ours.data, ours.text)
	if len(a) < 16 || redis.kind == ':' || !r.isAny("GEOPOS GEOSEARCH GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO") {
		return false
	}

	x, errX := strconv.ParseFloat(a, 64)
	y, errY := strconv.ParseFloat(b, 64)
	return errX == nil && errY == nil && x == y
}

// Places crowd around the poles, the date line and the origin, where cells wrap around or change all their bits.
func TestDifferential_AgreesAtEdgesOfMap(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServersWithTinyPages(t, p))
		c := r.connect("first", "3")

		coordinate := func(limit float64) string {
			inset := pick(r.generator, 0, r.Float64()/1e4, r.Float64(), 10*r.Float64(), limit*r.Float64(), limit-r.Float64())
			return fmt.Sprint(pick(r.generator, -1.0, 1.0) * (limit - inset))
		}
		point := func() string { return coordinate(180) + " " + coordinate(85.05112878) }
		length := func() string { return fmt.Sprint(math.Pow(10, 8*r.Float64())) }
		send := func(format string, args ...any) { r.send(c, command(r.expand(fmt.Sprintf(format, args...))...)) }

		for i := range 300 {
			send("GEOADD K %s %d", point(), i)
			send("GEOPOS K %d", i)
			send("GEOHASH K %d", i)
			send("GEODIST K %d %d", i, r.IntN(i+1))
		}
		send("ZRANGE K 0 -1 WITHSCORES")

		for range p.share(500) {
			send("GEOSEARCH K FROMLONLAT %s BYRADIUS %s M [COUNT 5 ANY] WITHDIST", point(), length())
			send("GEOSEARCH K FROMMEMBER %d BYBOX %s %s M WITHHASH", r.IntN(300), length(), length())
		}
	})
}

// The C library does not always round correctly, so a few distances may differ in their last digits.
func TestDifferential_StoresDistancesLikeRedis(t *testing.T) {
	const places = 5000

	requireReferenceRedis(t)
	r := &round{t: t, servers: startServersOf(t, startPair(t)), generator: newGenerator(chosenSeed(t), 0)}
	c := r.connect("first", "2")

	add, read := []string{"GEOADD", "places"}, []string{"ZMSCORE", "distances"}
	for i := range places {
		spread := pick(r.generator, 0.001, 0.1, 1)
		add = append(add, fmt.Sprint(13+spread*(r.Float64()*359-193)), fmt.Sprint(52+spread*(r.Float64()*170-137)), fmt.Sprint(i))
		read = append(read, fmt.Sprint(i))
	}
	r.send(c, command(add...), command("GEORADIUS", "places", "13", "52", "30000", "km", "STOREDIST", "distances"))

	different := 0
	ours := r.ask(c.ours, read...).elements
	for i, score := range r.ask(c.redis, read...).elements {
		want, err := strconv.ParseFloat(score.data, 64)
		require.NoError(t, err)
		got, err := strconv.ParseFloat(ours[i].data, 64)
		require.NoError(t, err)

		require.InEpsilon(t, want, got, 1e-12)
		if want != got {
			different++
		}
	}
	t.Logf("%d of %d distances differ", different, places)
	require.Less(t, different, places/100)
}
