package commands

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/geo"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func geospatialCommands() []executor.Command {
	return []executor.Command{
		writer("geoadd", -5, firstKey, geoadd),
		reader("geopos", -2, firstKey, geopos),
		reader("geohash", -2, firstKey, geohash),
		reader("geodist", -4, firstKey, geodist),

		reader("geosearch", -7, firstKey, geosearch),
		writer("geosearchstore", -8, firstTwoKeys, geosearch),
		sending(keyevent.GeoRadiusStore, writer("georadius", -6, storeOptionAndFirstKey(6), georadius)),
		reader("georadius_ro", -6, firstKey, georadius),
		sending(keyevent.GeoRadiusStore, writer("georadiusbymember", -5, storeOptionAndFirstKey(5), georadiusbymember)),
		reader("georadiusbymember_ro", -5, firstKey, georadiusbymember),
	}
}

// The work for each member.
const (
	pointSteps    = 100 // to convert between a score and a point
	locateSteps   = 200
	distanceSteps = 1500
)

// coverSteps is the work of finding the cells that a search must scan.
const coverSteps = 2000

// parsePoint consumes a longitude and a latitude.
func parsePoint(c *executor.Call, args *words) geo.Point {
	p := geo.Point{Longitude: scoreArg(c, args.next(), replyNotFloat), Latitude: scoreArg(c, args.next(), replyNotFloat)}
	if !p.IsValid() {
		pair := fmt.Sprintf("%f,%f", p.Longitude, p.Latitude)
		executor.Raise(resp.Errorf("invalid longitude,latitude pair %s", strings.ToLower(strings.ReplaceAll(pair, "+", ""))))
	}
	return p
}

var metersPerUnit = map[string]float64{"M": 1, "KM": 1000, "FT": 0.3048, "MI": 1609.34}

// unitArg returns the length of a unit in meters.
func unitArg(text string) float64 {
	meters, found := metersPerUnit[keyword(text)]
	executor.Check(found, "ERR unsupported unit provided. please use M, KM, FT, MI")
	return meters
}

// distanceReply returns a string with four decimals, even in RESP3. Redis scales the number before it rounds.
func distanceReply(distance float64) resp.Reply {
	return strconv.FormatFloat(math.RoundToEven(distance*1e4)/1e4, 'f', 4, 64)
}

func pointReply(p geo.Point) resp.Reply {
	return []resp.Reply{resp.Double(p.Longitude), resp.Double(p.Latitude)}
}

// GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]
func geoadd(c *executor.Call) resp.Reply {
	var o addOptions
	args := words(c.Args[2:])
	args.flags(flag{"NX", &o.ifAbsent}, flag{"XX", &o.ifExists}, flag{"CH", &o.countsChanges})
	executor.Check(len(args) > 0 && len(args)%3 == 0, resp.ReplySyntaxError)
	executor.Check(!o.ifAbsent || !o.ifExists, resp.ReplySyntaxError)

	var members []collection.Member
	for len(args) > 0 {
		score := parsePoint(c, &args).Score()
		members = append(members, collection.Member{Name: args.next(), Score: score})
	}
	return o.add(c, members)
}

// GEOPOS key [member ...]
func geopos(c *executor.Call) resp.Reply { return describePoints(c, pointReply, resp.NullArray{}) }

// GEOHASH key [member ...]
func geohash(c *executor.Call) resp.Reply {
	return describePoints(c, func(p geo.Point) resp.Reply { return p.Geohash() }, nil)
}

// describePoints returns a reply for each member that follows the key.
func describePoints(c *executor.Call, describe func(geo.Point) resp.Reply, missing resp.Reply) resp.Reply {
	z := c.OpenSortedSet(0)
	replies := slices.Repeat([]resp.Reply{missing}, len(c.Args)-2)
	for i, name := range z.Each(c.Args[2:]) {
		if score, found := z.Score(name); found {
			replies[i] = describe(geo.FromScore(score))
			c.Spend(pointSteps)
			c.Reserve(resp.ReplyBytes(replies[i]))
		}
	}
	return replies
}

// GEODIST key member1 member2 [M|KM|FT|MI]
func geodist(c *executor.Call) resp.Reply {
	executor.Check(len(c.Args) <= 5, resp.ReplySyntaxError)
	unit := 1.0
	if len(c.Args) == 5 {
		unit = unitArg(c.Args[4])
	}

	z := c.OpenSortedSet(0)
	from, hasFrom := z.Score(c.Args[2])
	to, hasTo := z.Score(c.Args[3])
	if !hasFrom || !hasTo {
		return nil
	}

	c.Spend(distanceSteps)
	return distanceReply(geo.Distance(geo.FromScore(from), geo.FromScore(to)) / unit)
}
