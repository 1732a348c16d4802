package migrate

import (
	"context"
	"slices"
	"strings"

	redigo "github.com/gomodule/redigo/redis"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
)

// eventSetting returns the server's notify-keyspace-events, or nil if it rejects CONFIG GET, as managed ones do.
func (s *server) eventSetting(ctx context.Context) (*string, error) {
	reply, err := s.do(ctx, "CONFIG", "GET", engine.NotificationsSetting)
	if isRejection(err) {
		return nil, nil
	}

	events, _ := redigo.String(field(reply, engine.NotificationsSetting), nil)
	return &events, err
}

// hasAny reports whether a setting that may be unknown could contain one of letters.
func hasAny(events *string, letters string) bool {
	return events == nil || strings.ContainsAny(*events, letters)
}

func (c *checker) checkEventSetting(ctx context.Context) (err error) {
	c.events, err = c.server.eventSetting(ctx)
	switch {
	case c.events == nil:
		c.report.omit("the setting of keyspace notifications, because CONFIG GET was rejected")
	case !hasAny(c.events, "KE"):
	case hasAny(c.events, engine.UnsupportedClasses):
		c.report.Problems.add(Notifications, "the classes m and n of "+engine.NotificationsSetting+" "+*c.events)
	}
	return err
}

// checkEventSubscribers checks the channels of keyspace notifications that have subscribers.
func (c *checker) checkEventSubscribers(channels []string) {
	const maxChannels = 10
	if !hasAny(c.events, "KE") {
		return
	}

	var rejected int
	for _, name := range channels {
		if rejected < maxChannels && executor.CheckChannel(name) == nil && engine.CheckEventChannel(name) != nil {
			c.report.Problems.add(Notifications, kv.Quote(name))
			rejected++
		}
	}
}

// checkHiddenEvents handles a source whose setting cannot be copied, because the application's notifications would stop
// without an error. A target that has a setting of its own needs none.
func (c *copier) checkHiddenEvents(ctx context.Context) error {
	if c.live != nil {
		if events, err := c.live.eventSetting(ctx); err != nil || events != nil {
			return err
		}
	}
	if events, err := c.target.eventSetting(ctx); err != nil || (events != nil && *events != "") {
		return err
	}

	if c.live != nil {
		listeners, err := c.live.describeListeners(ctx)
		if err != nil {
			return err
		}
		if listeners != "" {
			return problem.Errorf(problem.Forbidden, "the source hides its %[1]s, and %[2]s: "+
				"first run CONFIG SET %[1]s on the target with the source's value, or stop those clients if they need none",
				engine.NotificationsSetting, listeners)
		}
	}

	c.result.Warnings.add(SettingUnknown, "for expired keys: CONFIG SET "+engine.NotificationsSetting+" Ex")
	return nil
}

// describeListeners explains why clients may be waiting for keyspace notifications, or "" if none is known to.
func (s *server) describeListeners(ctx context.Context) (string, error) {
	replies, err := s.pipeline(ctx, []command{{"PUBSUB", "CHANNELS", "__key*"}, {"PUBSUB", "NUMPAT"}})
	if err != nil {
		return "", err
	}

	channels, _ := redigo.Strings(replies[0], nil)
	if i := slices.IndexFunc(channels, engine.IsNotificationChannel); i >= 0 {
		return "a client subscribes to " + kv.Quote(channels[i]), nil
	}
	if patterns, _ := replies[1].(int64); patterns > 0 { // Redis does not list them.
		return "clients subscribe to patterns, which may match its notifications", nil
	}
	return "", nil
}

// copyEventSetting gives the target the source's keyspace notifications. It never turns them off, because the target may
// also have the databases of another source.
func (c *copier) copyEventSetting(ctx context.Context) error {
	if c.live == nil {
		return nil
	}
	events, err := c.live.eventSetting(ctx)
	if err != nil || events == nil || *events == "" {
		return err
	}

	supported := *events
	if c.target.isUnderstudy() {
		for _, letter := range engine.UnsupportedClasses {
			supported = strings.ReplaceAll(supported, string(letter), "")
		}
	}
	if supported != *events {
		c.result.Warnings.add(Notifications, "the classes m and n of "+engine.NotificationsSetting+" "+*events)
	}

	_, err = c.target.do(ctx, "CONFIG", "SET", engine.NotificationsSetting, supported)
	if isRejection(err) {
		c.result.Warnings.add(SettingRejected, engine.NotificationsSetting+" "+supported)
		return nil
	}
	return err
}
