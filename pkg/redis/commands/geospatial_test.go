package commands_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
)

func TestGeospatial_RepliesLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania 0 0 Rome => 3
		GEOADD g XX CH 12.5 41.9 Rome 9.2 45.5 Milan => 1
		GEOADD g 0 86 x => -ERR invalid longitude,latitude pair 0.000000,86.000000
		ZSCORE g Palermo => "3479099956230698"
		GEOPOS g Palermo x => [["13.361389338970184" "38.1155563954963"] nil]
		GEOHASH g Palermo x => ["sqc8b49rny0" nil]
		GEODIST g Palermo Catania km => "166.2742"
		GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHDIST => [["Catania" "56.4413"] ["Palermo" "190.4424"]]
		GEOSEARCH g FROMMEMBER Rome BYBOX 200 900 km DESC => ["Palermo" "Rome"]
		GEOSEARCH g FROMMEMBER x BYRADIUS 1 m => -ERR could not decode requested zset member
		GEORADIUS_RO g 15 37 900 km COUNT 1 => ["Catania"]
		GEORADIUSBYMEMBER_RO g Palermo 0 m WITHHASH => [["Palermo" 3479099956230698]]
		GEORADIUS g 15 37 200 km STOREDIST d => 2
		ZRANGE d 0 -1 WITHSCORES => ["Catania" "56.4412578701582" "Palermo" "190.44242984775784"]
		GEORADIUSBYMEMBER missing x 1 m STORE d => 0
		EXISTS d => 0
		GEOSEARCHSTORE g g FROMMEMBER Rome BYRADIUS 900 km COUNT 2 DESC => 2
		ZRANGE g 0 -1 => ["Palermo" "Catania"]`)
}

func TestGeosearch_CrossesDateLineAndPoles(t *testing.T) {
	runWithBothGeometries(t, `
		GEOADD g 179.99 -17 west -179.98 -17 east 10 85 near -170 84.9 far 10 -85 south -170 -84.9 opposite => 6
		GEOSEARCH g FROMMEMBER west BYRADIUS 5 km ASC => ["west" "east"]
		GEOSEARCH g FROMLONLAT -180 -17 BYBOX 5 1 km ASC => ["west" "east"]
		GEOSEARCH g FROMMEMBER near BYRADIUS 1200 km ASC => ["near" "far"]
		GEOSEARCH g FROMMEMBER south BYRADIUS 1200 km ASC => ["south" "opposite"]
		GEOSEARCH g FROMMEMBER south BYRADIUS 1100 km => ["south"]
		GEOSEARCHSTORE all g FROMLONLAT 0 0 BYRADIUS inf m => 6
		GEOADD g 180 85.05112878 corner => 1
		GEOPOS g corner => [["180" "85.05112878"]]`)
}

func TestGeosearch_ReadsFewPages(t *testing.T) {
	const batch = 5000
	places := testsize.Choose(t, 20_000, 500_000)
	nameBytes := testsize.Choose(t, 100, 12) // Long names let few places fill enough pages.

	redistest.Run(t, func(f *redistest.Fixture) {
		// The places are spread over Germany. They are added from west to east, so that each batch rewrites few pages.
		writer, random := f.Connect(), rand.New(rand.NewPCG(1, 2))
		for first := 0; first < places; first += batch {
			args := []string{"GEOADD", "g"}
			for i := range batch {
				longitude := 6 + 9*(float64(first)+batch*random.Float64())/float64(places)
				args = append(args, fmt.Sprint(longitude), fmt.Sprint(47+8*random.Float64()), fmt.Sprintf("%0*d", nameBytes, first+i))
			}
			require.Equal(f.T, fmt.Sprint(batch), writer.Call(args...))
		}
		writer.Do("GEOADD g 10 50 here")

		pagesRead := func(command, want string) int64 {
			var pages atomic.Int64
			cold := f.AddProxy(0)
			cold.Intercept(func(_ context.Context, t *kv.Txn) error {
				for _, op := range t.Then {
					if strings.Contains(op.Key, "/page/") {
						pages.Add(1)
					}
				}
				return nil
			})

			require.Equal(f.T, want, cold.Connect().Do(command))
			return pages.Load()
		}

		near := pagesRead("GEOSEARCH g FROMLONLAT 10 50 BYRADIUS 1 km COUNT 1", `["here"]`)
		all := pagesRead("GEOSEARCH g FROMLONLAT 10 50 BYRADIUS 1000 km COUNT 1", `["here"]`)
		f.T.Logf("read %d of %d pages", near, all)
		require.Positive(f.T, near)
		require.LessOrEqual(f.T, near, all/100)
	})
}
