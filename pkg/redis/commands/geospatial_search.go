package commands

import (
	"cmp"
	"iter"
	"slices"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/geo"
	"understudy.example/pkg/redis/resp"
)

// geoSearch is GEOSEARCH or one of its variants. The source is the call's last key, and a destination is its first.
type geoSearch struct {
	source collection.SortedSet
	area   geo.Area
	unit   float64 // in meters

	order     int   // 1 for ASC, -1 for DESC, or 0
	count     int64 // 0 means all
	stopsSoon bool  // ANY

	withDistance, withHash, withPoint bool
	stores, storesDistance            bool
}

// geoMatch is a member in the area.
type geoMatch struct {
	collection.Member
	meters float64 // from the center, only for sorting
}

func newGeoSearch(c *executor.Call) *geoSearch {
	return &geoSearch{source: c.OpenSortedSet(len(c.Items) - 1), stores: len(c.Items) == 2}
}

// GEOSEARCH key FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius unit|BYBOX width height unit
// [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]
// GEOSEARCHSTORE destination source FROMMEMBER member|FROMLONLAT longitude latitude
// BYRADIUS radius unit|BYBOX width height unit [ASC|DESC] [COUNT count [ANY]] [STOREDIST]
func geosearch(c *executor.Call) resp.Reply {
	s := newGeoSearch(c)

	var fromMember, fromPoint, byRadius bool
	for args := words(c.Args[1+len(c.Items):]); len(args) > 0; {
		switch {
		case !fromPoint && args.accept("FROMMEMBER"):
			s.centerOn(args.next())
			fromMember = true
		case !fromMember && len(args) > 2 && args.accept("FROMLONLAT"):
			s.area.Center = parsePoint(c, &args)
			fromPoint = true
		case !s.area.IsBox && len(args) > 2 && args.accept("BYRADIUS"):
			s.parseRadius(c, &args)
			byRadius = true
		case !byRadius && len(args) > 3 && args.accept("BYBOX"):
			s.parseBox(c, &args)
		case s.stores && args.accept("STOREDIST"):
			s.storesDistance = true
		default:
			s.parseOption(&args)
		}
	}

	s.checkStore("GEOSEARCHSTORE")
	if !fromMember && !fromPoint {
		executor.Raise(resp.Errorf("exactly one of FROMMEMBER or FROMLONLAT can be specified for %s", c.Args[0]))
	}
	if !byRadius && !s.area.IsBox {
		executor.Raise(resp.Errorf("exactly one of BYRADIUS and BYBOX can be specified for %s", c.Args[0]))
	}
	return s.run(c)
}

// GEORADIUS key longitude latitude radius unit [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]
// [STORE key|STOREDIST key]
// GEORADIUS_RO is the same without STORE and STOREDIST.
func georadius(c *executor.Call) resp.Reply {
	s := newGeoSearch(c)
	args := words(c.Args[2:])
	s.area.Center = parsePoint(c, &args)
	s.parseRadius(c, &args)
	s.parseRadiusOptions(args)
	return s.run(c)
}

// GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO key member radius unit, and the options of GEORADIUS|GEORADIUS_RO
func georadiusbymember(c *executor.Call) resp.Reply {
	s := newGeoSearch(c)
	s.centerOn(c.Args[2])
	if args := words(c.Args[3:]); s.source.Len() > 0 { // Redis accepts any radius for a missing key.
		s.parseRadius(c, &args)
	}
	s.parseRadiusOptions(c.Args[5:])
	return s.run(c)
}

// storeOptionAndFirstKey finds the destination, if there is one, and the source of a command whose options begin at the
// given index. The last STORE or STOREDIST counts.
func storeOptionAndFirstKey(index int) func([]string) []string {
	return func(args []string) []string {
		keys := firstKey(args)
		for options := words(args[index:]); len(options) > 1; options.next() {
			if options.accept("STORE") || options.accept("STOREDIST") {
				keys = []string{options[0], args[1]}
			}
		}
		return keys
	}
}

// centerOn makes a member the center. It must exist, unless the whole key is missing.
func (s *geoSearch) centerOn(name string) {
	score, found := s.source.Score(name)
	executor.Check(found || s.source.Len() == 0, "ERR could not decode requested zset member")
	s.area.Center = geo.FromScore(score)
}

func (s *geoSearch) parseRadius(c *executor.Call, args *words) {
	radius := scoreArg(c, args.next(), "ERR need numeric radius")
	executor.Check(radius >= 0, "ERR radius cannot be negative")

	s.unit = unitArg(args.next())
	s.area.HalfWidth, s.area.HalfHeight = radius*s.unit, radius*s.unit
}

func (s *geoSearch) parseBox(c *executor.Call, args *words) {
	width := scoreArg(c, args.next(), "ERR need numeric width")
	height := scoreArg(c, args.next(), "ERR need numeric height")
	executor.Check(width >= 0 && height >= 0, "ERR height or width cannot be negative")

	s.unit = unitArg(args.next())
	s.area.IsBox = true
	s.area.HalfWidth, s.area.HalfHeight = width*s.unit/2, height*s.unit/2
}

// parseRadiusOptions parses the options of GEORADIUS and its variants.
func (s *geoSearch) parseRadiusOptions(options words) {
	for len(options) > 0 {
		switch {
		case s.stores && options.accept("STORE"):
			options.next()
			s.storesDistance = false
		case s.stores && options.accept("STOREDIST"):
			options.next()
			s.storesDistance = true
		default:
			s.parseOption(&options)
		}
	}
	s.checkStore("STORE option in GEORADIUS")
}

// parseOption consumes one of the options that all variants have.
func (s *geoSearch) parseOption(options *words) {
	switch {
	case options.accept("WITHDIST"):
		s.withDistance = true
	case options.accept("WITHHASH"):
		s.withHash = true
	case options.accept("WITHCOORD"):
		s.withPoint = true
	case options.accept("ASC"):
		s.order = 1
	case options.accept("DESC"):
		s.order = -1
	case options.accept("ANY"):
		s.stopsSoon = true
	default:
		options.expect("COUNT")
		s.count = integerArg(options.next())
		executor.Check(s.count > 0, "ERR COUNT must be > 0")
	}
}

func (s *geoSearch) hasDetails() bool { return s.withDistance || s.withHash || s.withPoint }

// checkStore rejects details in a search that stores its result. subject begins the error.
func (s *geoSearch) checkStore(subject string) {
	if s.stores && s.hasDetails() {
		executor.Raise(resp.Errorf("%s is not compatible with WITHDIST, WITHHASH and WITHCOORD options", subject))
	}
}

func (s *geoSearch) run(c *executor.Call) resp.Reply {
	executor.Check(!s.stopsSoon || s.count > 0, "ERR the ANY argument requires COUNT argument")
	if s.count > 0 && !s.stopsSoon {
		s.order = cmp.Or(s.order, 1)
	}

	matches := s.collect(c)
	if s.stores {
		return s.store(c, matches)
	}

	replies := make([]resp.Reply, len(matches))
	for i, m := range matches {
		replies[i] = s.describe(c, m)
	}
	return replies
}

// scan iterates over the members in the area, cell by cell.
func (s *geoSearch) scan(c *executor.Call) iter.Seq[geoMatch] {
	return func(yield func(geoMatch) bool) {
		c.Spend(coverSteps)
		for _, cell := range s.area.Cover() {
			span := collection.Span{From: s.source.CountBelow(cell.From, false), To: s.source.CountBelow(cell.To, false)}
			for m := range s.source.Range(span) {
				c.Spend(pointSteps + locateSteps)
				meters, isInside := s.area.Locate(geo.FromScore(m.Score))
				if isInside && !yield(geoMatch{Member: m, meters: meters}) {
					return
				}
			}
		}
	}
}

// collect returns the matches that the options select, in their order.
//
// A search for the ten nearest members may cover millions, which would not fit the command's memory. So whenever it has
// twice as many as it needs, it keeps the better half, and then skips those that cannot beat the last one kept.
func (s *geoSearch) collect(c *executor.Call) (matches []geoMatch) {
	isTrimmed := false
	for m := range s.scan(c) {
		if isTrimmed && s.compare(m, matches[s.count-1]) >= 0 {
			continue
		}

		m.Name = c.Hold(m.Name)
		matches = append(matches, m)
		if s.stopsSoon && int64(len(matches)) == s.count {
			break
		}
		if s.count > 0 && int64(len(matches)/2) == s.count {
			matches = s.sortAndTrim(c, matches)
			isTrimmed = true
		}
	}
	return s.sortAndTrim(c, matches)
}

func (s *geoSearch) compare(a, b geoMatch) int { return s.order * cmp.Compare(a.meters, b.meters) }

func (s *geoSearch) sortAndTrim(c *executor.Call, matches []geoMatch) []geoMatch {
	if s.order != 0 {
		c.Spend(sortSteps(len(matches)))
		slices.SortStableFunc(matches, s.compare)
	}
	if s.count > 0 {
		return matches[:atMost(s.count, len(matches))]
	}
	return matches
}

// distanceTo returns the distance from the center, in the search's unit.
func (s *geoSearch) distanceTo(c *executor.Call, m geoMatch) float64 {
	c.Spend(distanceSteps)
	return geo.Distance(s.area.Center, geo.FromScore(m.Score)) / s.unit
}

func (s *geoSearch) store(c *executor.Call, matches []geoMatch) resp.Reply {
	members := make([]collection.Member, len(matches))
	for i, m := range matches {
		members[i] = m.Member
		if s.storesDistance {
			members[i].Score = s.distanceTo(c, m)
		}
	}
	return storeMembers(c, members)
}

func (s *geoSearch) describe(c *executor.Call, m geoMatch) resp.Reply {
	if !s.hasDetails() {
		return m.Name
	}

	reply := []resp.Reply{m.Name}
	if s.withDistance {
		reply = append(reply, distanceReply(s.distanceTo(c, m)))
	}
	if s.withHash {
		reply = append(reply, int64(geo.Hash(m.Score)))
	}
	if s.withPoint {
		reply = append(reply, pointReply(geo.FromScore(m.Score)))
	}

	c.Reserve(resp.ReplyBytes(reply[1:]))
	return reply
}
