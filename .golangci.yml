version: "2"

run:
  timeout: 10m

linters:
  default: standard # errcheck, govet, ineffassign, staticcheck, unused
  enable:
    - bodyclose
    - depguard
    - errorlint
    - exhaustive
    - forbidigo
    - godot
    - lll
    - misspell
    - modernize
    - noctx
    - revive
    - testifylint
    - unconvert
    - unparam
    - usetesting

  settings:
    # Who may import whom: pkg <- monitor, appnode, client <- deploy.
    depguard:
      rules:
        floor:
          list-mode: lax
          files: ["${base-path}/pkg/**"]
          deny:
            - {pkg: understudy.example/monitor, desc: "pkg imports no sibling"}
            - {pkg: understudy.example/appnode, desc: "pkg imports no sibling"}
            - {pkg: understudy.example/client, desc: "pkg imports no sibling"}
            - {pkg: understudy.example/deploy, desc: "pkg imports no sibling"}
        monitor:
          list-mode: lax
          files: ["${base-path}/monitor/**"]
          deny:
            - {pkg: understudy.example/appnode, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/client, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/deploy, desc: "deploy stands above the roles"}
        appnode:
          list-mode: lax
          files: ["${base-path}/appnode/**"]
          deny:
            - {pkg: understudy.example/monitor, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/client, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/deploy, desc: "deploy stands above the roles"}
        client:
          list-mode: lax
          files: ["${base-path}/client/**"]
          deny:
            - {pkg: understudy.example/monitor, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/appnode, desc: "the roles meet only in pkg"}
            - {pkg: understudy.example/deploy, desc: "deploy stands above the roles"}
        client-page:
          list-mode: lax
          files: ["${base-path}/client/**"]
          deny:
            - {pkg: understudy.example/pkg/daemon/uiserver, desc: "the client uses pkg/diagnose and pkg/webui"}
        # Findings depend only on the status. No decision of the protocol depends on them.
        diagnose:
          list-mode: strict
          files: ["${base-path}/pkg/diagnose/**", "!$test"]
          allow: [$gostd, understudy.example/pkg/problem, understudy.example/pkg/protocol$, understudy.example/pkg/transport/wire]
        below-diagnose:
          list-mode: lax
          files: ["${base-path}/pkg/transport/**", "${base-path}/pkg/store/**", "${base-path}/pkg/kv/**", "${base-path}/pkg/sys/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/diagnose, desc: "it is in a higher layer"}
        # TestLibrary_DoesNotLinkRegistry also checks transitive imports.
        library:
          list-mode: lax
          files: ["${base-path}/pkg/understudy/*.go", "${base-path}/pkg/transport/wire/*.go", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/protocol/registry, desc: "the public library does not link the monitors' registry"}
        # In pkg, imports run one way:
        # understudy -> (daemon, testkit) -> (transport, store) -> (kv, sys) -> protocol -> problem.
        layer-daemon:
          list-mode: lax
          files: ["${base-path}/pkg/daemon/**", "${base-path}/pkg/testkit/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/understudy, desc: "it is in a higher layer"}
        layer-transport:
          list-mode: lax
          files: ["${base-path}/pkg/transport/**", "${base-path}/pkg/store/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/understudy, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/daemon, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/testkit, desc: "it is in a higher layer"}
        layer-kv:
          list-mode: lax
          files: ["${base-path}/pkg/kv/**", "${base-path}/pkg/sys/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/understudy, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/daemon, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/testkit, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/transport, desc: "it is in a higher layer"}
            - {pkg: understudy.example/pkg/store, desc: "it is in a higher layer"}
        layer-problem:
          list-mode: lax
          files: ["${base-path}/pkg/problem/**", "!$test"]
          deny:
            - {pkg: understudy.example, desc: "pkg/problem imports no other package"}
        # The pure core: no I/O, no clock, no goroutine, nothing of the house but error codes.
        protocol:
          list-mode: lax
          files: ["${base-path}/pkg/protocol/**", "!$test", "!**/*test/*.go"]
          allow: [understudy.example/pkg/protocol, understudy.example/pkg/problem]
          deny:
            - {pkg: understudy.example, desc: "pkg/protocol imports nothing of the house but error codes"}
            - {pkg: net, desc: "pkg/protocol knows no network"}
            - {pkg: os, desc: "pkg/protocol knows no files"}
            - {pkg: io, desc: "pkg/protocol does no I/O"}
            - {pkg: sync, desc: "pkg/protocol knows no goroutines"}
            - {pkg: context, desc: "pkg/protocol waits for nothing"}
            - {pkg: math/rand, desc: "randomness is an argument"}
            - {pkg: crypto/rand, desc: "randomness is an argument"}
        # A monitor knows the registry. Otherwise the three do not know each other.
        protocol-failover:
          list-mode: lax
          files: ["${base-path}/pkg/protocol/failover/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/protocol/replication, desc: "a monitor knows replicas only from reports"}
        failover-detector:
          list-mode: strict
          files: ["${base-path}/pkg/protocol/failover/internal/detector/**", "!$test"]
          allow: [$gostd]
        # The parts of failover import neither it nor each other, except that admission reads the detector's verdicts.
        failover-parts:
          list-mode: strict
          files: ["${base-path}/pkg/protocol/failover/internal/**", "!**/internal/admission/*.go", "!$test"]
          allow:
            - $gostd
            - understudy.example/pkg/problem
            - understudy.example/pkg/protocol$
            - understudy.example/pkg/protocol/registry
        failover-admission:
          list-mode: strict
          files: ["${base-path}/pkg/protocol/failover/internal/admission/**", "!$test"]
          allow:
            - $gostd
            - understudy.example/pkg/problem
            - understudy.example/pkg/protocol$
            - understudy.example/pkg/protocol/registry
            - understudy.example/pkg/protocol/failover/internal/detector
        protocol-replication:
          list-mode: lax
          files: ["${base-path}/pkg/protocol/replication/*.go", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/protocol/failover, desc: "a replica knows only its configuration"}
            - {pkg: understudy.example/pkg/protocol/registry, desc: "a replica knows only its configuration"}
        protocol-registry:
          list-mode: lax
          files: ["${base-path}/pkg/protocol/registry/**", "!$test"]
          deny:
            - {pkg: understudy.example/pkg/protocol/failover, desc: "the registry decides by what is in it"}
            - {pkg: understudy.example/pkg/protocol/replication, desc: "the registry decides by what is in it"}
        # The copies of a map agree only if its state depends on the records alone.
        store:
          list-mode: lax
          files: ["${base-path}/pkg/store/*.go", "!$test"]
          allow: [understudy.example/pkg/kv, understudy.example/pkg/problem, understudy.example/pkg/protocol]
          deny:
            - {pkg: understudy.example, desc: "pkg/store knows the data model, and no network or disk"}
        tests-only:
          list-mode: lax
          files: ["!$test", "!${base-path}/pkg/testkit/**", "!${base-path}/deploy/**", "!**/*test/*.go"] # as in httptest
          deny:
            - {pkg: github.com/stretchr/testify, desc: "testify is for tests"}
            - {pkg: understudy.example/pkg/testkit, desc: "testkit is for tests"}
            - {pkg: testing$, desc: "testing is for tests"}
        assertions:
          list-mode: lax
          deny:
            - {pkg: github.com/stretchr/testify/assert, desc: "use require: a test stops at its first failure"}
            - {pkg: github.com/stretchr/testify/suite, desc: "use plain tests"}
        logging:
          list-mode: lax
          deny:
            - {pkg: github.com/rs/zerolog/log, desc: "the logger is passed in"}
            - {pkg: log/slog, desc: "use the zerolog logger that is passed in"}

    # A clock in the pure core, an exit below main, the standard library's global
    # logger. The reach of the first two is narrowed under exclusions.
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^time\.(Now|Since|Until|After|AfterFunc|Sleep|Tick|NewTimer|NewTicker)$
          msg: "clock: pkg/protocol takes the time as an argument"
        - pattern: ^os\.Exit$
          msg: "exit: only main exits"
        - pattern: ^log\.(Print|Fatal|Panic)(f|ln)?$
          msg: "log: use the zerolog logger that is passed in"

    # Lines are wrapped at about 120 columns.
    lll:
      line-length: 125
      tab-width: 1

    exhaustive:
      default-signifies-exhaustive: false

    revive:
      rules:
        - name: blank-imports
        - name: context-as-argument
        - name: dot-imports
        - name: error-return
        - name: error-strings
        - name: errorf
        - name: exported
        - name: increment-decrement
        - name: indent-error-flow
        - name: package-comments
        - name: range
        - name: receiver-naming # the same in all methods; deploy/test/style checks the letter
        - name: redefines-builtin-id
        - name: superfluous-else
        - name: time-naming
        - name: unexported-return
        - name: unreachable-code
        - name: unused-parameter
        - name: var-declaration
        - name: var-naming

    staticcheck:
      checks: ["all", "-ST1000", "-ST1003", "-ST1020", "-ST1021", "-ST1022", "-QF1008"] # revive's, or of taste

  exclusions:
    presets:
      - common-false-positives # of gosec and the like
      - std-error-handling # Close, Flush and the like unchecked on the way out
    rules:
      - path-except: (^|/)pkg/protocol/
        linters: [forbidigo]
        text: "clock:"
      - path: _test\.go$
        linters: [forbidigo]
        text: "clock:"
      - path: (^|/)main\.go$|_test\.go$|test/[^/]+\.go$
        linters: [forbidigo]
        text: "exit:"
      - path: _test\.go$
        linters: [unparam, bodyclose, noctx, lll]
      - source: '["`][^"`]{80,}["`]' # a message stays in one piece, so that grep finds it
        linters: [lll]
      - path: _test\.go$
        linters: [revive]
        text: unused-parameter

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
  uniq-by-line: false

formatters:
  enable:
    - gofumpt
  settings:
    gofumpt:
      extra-rules: false
