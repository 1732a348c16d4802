package migrate

import (
	"context"
	"strings"

	redigo "github.com/gomodule/redigo/redis"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv"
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

// copyEventSetting gives the target the source's keyspace notifications. It never turns them off, because the target may
// also have the databases of another source.
func (c *copier) copyEventSetting(ctx context.Context) error {
	events, err := c.source.eventSetting(ctx)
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
