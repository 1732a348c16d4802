package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// checkLogin refuses flags of a login that contradict each other.
func (in *invocation) checkLogin() error {
	switch {
	case in.user == "" && (in.passwordIn != "" || in.caFile != ""):
		return errors.New("-password-file and -ca-file belong to -user: add the user's name")
	case in.user != "" && in.passwordIn == "":
		return errors.New("-user needs -password-file with what -add-user has printed")
	case in.user != "" && in.secretFile != "":
		return errors.New("-user and -secret-file are two ways to log in: use one")
	}
	return nil
}

// library returns the options of the Go library for this invocation.
func (a action) library() understudy.Options {
	return understudy.Options{Monitors: a.in.monitors, Login: a.login}
}

func checkNewUser(in *invocation) error {
	if err := protocol.CheckUser(in.operand, in.can, in.mapName != ""); err != nil {
		return err
	}
	return nil
}

// changeUser changes a user. It prints a new password alone, so that it can be written to a file. The
// rest are messages.
func (a action) changeUser(ctx context.Context) error {
	login, undo, err := a.in.certificate()
	if err != nil {
		return err
	}
	method, path, did := http.MethodDelete, a.path(wire.PathUsers), "is removed"
	var message any
	switch a.in.command.name {
	case "add-user":
		method, path, did = http.MethodPost, wire.PathUsers, "has the right "+string(a.in.can)+" now"
		message = wire.NewUser{UserOrder: wire.UserOrder{Name: a.in.operand, Can: a.in.can, Map: a.in.mapName}, Login: login}
	case "new-password":
		method, path, did, message = http.MethodPost, path+wire.PathPassword, "can log in in a second way now", login
	case "drop-old-password":
		path, did = path+wire.PathPassword, "can log in only in the newer way now"
	}
	changed, err := admin.Order[wire.UserChanged](ctx, a.api, method, path, message)
	if err != nil {
		undo()
		return err
	}
	if a.in.json {
		return show.JSON(a.Stdout, changed)
	}
	text := changed.Name + " " + did
	if changed.Password != "" {
		text += "; its password is shown only this time"
	}
	fmt.Fprintln(a.Stderr, "client: "+text)
	if len(changed.Unconfirmed) > 0 {
		fmt.Fprintf(a.Stderr, "client: %s did not confirm that yet, and may go on as before until a monitor is reached\n", strings.Join(changed.Unconfirmed, ", "))
	}
	if changed.Password != "" {
		_, err = fmt.Fprintln(a.Stdout, changed.Password)
	}
	return err
}
