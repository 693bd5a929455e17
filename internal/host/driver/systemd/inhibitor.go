package systemd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/godbus/dbus/v5"
)

// An inhibitor is one entry in the reply of logind's method ListInhibitors.
type inhibitor struct {
	What, Who, Why, Mode string
	UID, PID             uint32
}

// ShutdownInhibitor describes a program that has asked logind to block shutdowns, or returns "" if there is
// none. The agent must ask, because before systemd 257 "systemctl reboot" lets root ignore such a request.
func ShutdownInhibitor(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	bus, err := dbus.ConnectSystemBus(dbus.WithContext(ctx))
	if err != nil {
		return "" // without D-Bus, no program can take an inhibitor
	}
	defer bus.Close()
	logind := bus.Object("org.freedesktop.login1", "/org/freedesktop/login1")
	call := logind.CallWithContext(ctx, "org.freedesktop.login1.Manager.ListInhibitors", dbus.FlagNoAutoStart)
	var all []inhibitor
	if err := call.Store(&all); err != nil {
		return "" // logind is not running, or hangs, which a reboot must be able to cure
	}
	return describeShutdownInhibitor(all)
}

func describeShutdownInhibitor(all []inhibitor) string {
	for _, i := range all {
		// The other mode is "delay", which only asks for a few seconds' notice.
		blocks := i.Mode == "block" || i.Mode == "block-weak"
		if blocks && slices.Contains(strings.Split(i.What, ":"), "shutdown") {
			return fmt.Sprintf("%.80q (process %d, which inhibits shutdown: %.200q)", i.Who, i.PID, i.Why)
		}
	}
	return ""
}
