package wire

import (
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathProxyReport is where a local proxy posts a [ProxyReport] to every monitor and node. A node of 0.12.0
// responds with 404.
const PathProxyReport = "/v1/proxy-report"

const (
	// ProxyReportInterval is the time between two reports of a proxy.
	ProxyReportInterval = 5 * time.Second
	// MaxProxyReport limits the body of a report, in bytes.
	MaxProxyReport = 4 << 10
	// MaxTopCommands limits [ProxyTraffic.TopCommands].
	MaxTopCommands = 5
	// MaxCommandRate limits [ProxyTraffic.CommandsPerSecond].
	MaxCommandRate = 1e9
)

// ProxyReport describes a local proxy's Redis clients. Any user can forge one, so no finding may depend on it.
type ProxyReport struct {
	RunID   uint64         `json:"run_id"` // tells the proxies of one user apart
	Map     protocol.MapID `json:"map"`
	Traffic ProxyTraffic   `json:"traffic"`
	Access  ProxyAccess    `json:"access,omitzero"`
}

// ProxyAccess describes how redis-cli connects to a proxy on that proxy's machine. A proxy of 0.12.0 sends none.
//
// It does not name the password file, because a forged report could then make an administrator's command send any file
// to the forger's port.
type ProxyAccess struct {
	Service     string     `json:"service,omitempty"` // the name for understudy redis cli, if the proxy is installed
	IP          netip.Addr `json:"ip,omitzero"`       // belongs to [ProxyTraffic.Port]
	Socket      string     `json:"socket,omitempty"`  // the path of a Unix socket, if there is no port
	HasPassword bool       `json:"has_password,omitempty"`
}

// plainSocketPath matches the absolute paths that fit a socket address and that no shell needs quoted.
var plainSocketPath = regexp.MustCompile(`^/[\w@%+:,./-]{1,106}$`)

// DropUnsafe clears the fields that must not become part of a command that an administrator runs.
func (a *ProxyAccess) DropUnsafe() {
	if protocol.CheckName("proxy", a.Service) != nil {
		a.Service = ""
	}
	if a.IP.Zone() != "" { // A zone can be any text.
		a.IP = netip.Addr{}
	}
	if !plainSocketPath.MatchString(a.Socket) {
		a.Socket = ""
	}
}

// ProxyTraffic holds a proxy's own figures. It contains no keys or values.
type ProxyTraffic struct {
	Port              uint16  `json:"port,omitempty"` // 0 if the proxy has only Unix sockets
	Clients           uint32  `json:"clients"`
	CommandsPerSecond float64 `json:"commands_per_second"` // since the previous report
	// TopCommands counts the calls of the last minute's most frequent commands, by lower-case name.
	TopCommands map[string]uint64 `json:"top_commands,omitempty"`
	// Errors counts the last hour's error replies by code.
	Errors map[string]uint64 `json:"errors,omitempty"`
}

// Check returns an error if t exceeds a limit.
func (t ProxyTraffic) Check() error {
	if len(t.TopCommands) > MaxTopCommands || t.CommandsPerSecond < 0 || t.CommandsPerSecond > MaxCommandRate {
		return problem.Errorf(problem.BadRequest, "report has %d commands and a rate of %g: the limits are %d and 0 to %g",
			len(t.TopCommands), t.CommandsPerSecond, MaxTopCommands, MaxCommandRate)
	}
	return nil
}

// DropUnknownNames removes the commands and error codes that this version does not know.
//
// Checking only their syntax would let any user show an administrator a sentence, one word per command. An unknown name is
// no error, because a newer proxy may support more commands.
func (t ProxyTraffic) DropUnknownNames() {
	keepOnly(t.TopCommands, strings.Fields(redisCommands))
	keepOnly(t.Errors, strings.Fields(redisErrorCodes))
}

func keepOnly(counts map[string]uint64, names []string) {
	maps.DeleteFunc(counts, func(name string, _ uint64) bool { return !slices.Contains(names, name) })
}

const redisErrorCodes = `
	BUSYGROUP ERR EXECABORT INVALIDOBJ LIMIT NOAUTH NOGROUP NOPERM NOPROTO NOSCRIPT OOM UNAVAILABLE UNSUPPORTED WRONGPASS
	WRONGTYPE other`

// redisCommands lists the commands that proxies support, because monitors do not link the Redis packages. A test in
// client/proxy checks that none is missing.
const redisCommands = `
	append auth bitcount bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax
	bzpopmin client command config copy dbsize decr decrby del discard echo eval eval_ro evalsha evalsha_ro exec exists
	expire expireat expiretime flushall flushdb geoadd geodist geohash geopos georadius georadius_ro georadiusbymember
	georadiusbymember_ro geosearch geosearchstore get getbit getdel getex getrange getset hdel hello hexists hget
	hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx hstrlen hvals incr incrby
	incrbyfloat info keys lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim memory mget
	monitor move mset msetnx multi persist pexpire pexpireat pexpiretime pfadd pfcount pfmerge ping psetex psubscribe
	pttl publish pubsub punsubscribe quit randomkey rename renamenx rpop rpoplpush rpush rpushx sadd scan scard script
	sdiff sdiffstore select set setbit setex setnx setrange sinter sintercard sinterstore sismember slowlog smembers
	smismember smove sort sort_ro spop spublish srandmember srem sscan ssubscribe strlen subscribe substr sunion
	sunionstore sunsubscribe time touch ttl type unlink unsubscribe unwatch wait watch xack xadd xautoclaim xclaim xdel
	xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore
	zincrby zinter zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex
	zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex
	zrevrangebyscore zrevrank zscan zscore zunion zunionstore`

// ProxyActivity describes a proxy that is installed on a node's machine, or that reports from elsewhere.
type ProxyActivity struct {
	Map string `json:"map"`
	// Name, Node and State are set if the proxy is installed. State is [ProxyUnchecked] while the node is down.
	Name  string     `json:"name,omitempty"`
	Node  string     `json:"node,omitempty"`
	State ProxyState `json:"state,omitempty"`
	User  string     `json:"user,omitempty"` // root in a cluster without a secret
	// Host is the IP address from which the latest report came. Host, Access and Traffic are unset if an installed
	// proxy has no recent report.
	Host    string        `json:"host,omitempty"`
	Traffic *ProxyTraffic `json:"traffic,omitempty"`
	Access  ProxyAccess   `json:"access,omitzero"`
	// LastReport is set only in [Cluster.StaleProxies], whose Traffic contains nothing but the port.
	LastReport time.Time `json:"last_report,omitzero"`
}
