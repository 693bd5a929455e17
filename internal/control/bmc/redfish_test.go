package bmc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

const (
	password  = "hunter2-hunter2"
	otherUUID = "7f1c2a90-55aa-4c1e-9d20-0cc47a000002"
)

var machine = Identity{"3b9e41d7-12c4-4a6f-8e55-0cc47a000001", "S123456"}

func newServer(traits redfish.Traits) (*redfish.Server, *redfish.Switch) {
	power := &redfish.Switch{}
	return redfish.New(redfish.Config{UUID: machine.UUID, Serial: machine.Serial, Username: "admin", Password: password, Machine: power, Traits: traits}), power
}

func listen(t *testing.T, h http.Handler) Endpoint {
	s := httptest.NewUnstartedServer(h)
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.StartTLS()
	t.Cleanup(s.Close)
	return Endpoint{Protocol: api.BMCRedfish, Address: s.Listener.Addr().String(), Username: "admin", Password: password,
		Fingerprint: fingerprint(s.Certificate()), speedup: 50}
}

func connect(t *testing.T, e Endpoint) Controller {
	t.Helper()
	c, err := Connect(t.Context(), e, machine)
	check(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || strings.Contains(err.Error(), password) {
		t.Fatalf("got %v, want %v without the password", err, want)
	}
}

// withGrowingDeadline repeats an action that lasts until its deadline, until the BMC has answered in time.
func withGrowingDeadline(t *testing.T, action func(context.Context) error) error {
	for limit := 100 * time.Millisecond; ; limit *= 2 {
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		err := action(ctx)
		cancel()
		if errors.Is(err, ErrNoEffect) || !errors.Is(err, ErrUnreachable) || limit > testbed.Patience {
			return err
		}
	}
}

func wantNoEffect(t *testing.T, action func(context.Context) error) {
	t.Helper()
	wantError(t, withGrowingDeadline(t, action), ErrNoEffect)
}

func TestRedfishVendors(t *testing.T) {
	for name, traits := range redfish.Vendors {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server, power := newServer(traits)
			c, ctx := connect(t, listen(t, server)), t.Context()
			for _, want := range []api.PowerState{api.PowerOn, api.PowerOn, api.PowerOff, api.PowerOn} {
				check(t, c.SetPower(ctx, want))
				if got, err := c.Power(ctx); got != want || err != nil || power.PoweredOn() != (want == api.PowerOn) {
					t.Fatalf("after power %s: %s, %v", want, got, err)
				}
			}
			server.SetFaults(redfish.Faults{Busy: 2})
			check(t, cycle(ctx, c))
			if got := strings.ReplaceAll(strings.Join(server.State().Resets, " "), "Force", ""); got != "On Off On Off On" {
				t.Errorf("resets: %s", got)
			}
			for device, want := range map[api.BootDevice]string{api.BootDeviceNetwork: "Pxe", api.BootDeviceDisk: "Hdd", api.BootDeviceSetup: "BiosSetup"} {
				check(t, c.SetNextBoot(ctx, device))
				if got := server.State().NextBoot; got != want {
					t.Errorf("next boot is %q, want %s", got, want)
				}
				if got := server.State().BootMode; got != "UEFI" && traits.BootMode != "" {
					t.Errorf("the boot mode is %s", got)
				}
			}
			for _, on := range []bool{true, false} {
				check(t, c.SetIdentify(ctx, on))
				if server.State().Identify != on {
					t.Errorf("the light is not %v", on)
				}
			}
			check(t, c.Close())
			if s := server.State(); s.Sessions != 0 || s.FailedLogins != 0 {
				t.Errorf("%d sessions are left after %d failed logins", s.Sessions, s.FailedLogins)
			}
		})
	}
}

func TestRedfishPowerStates(t *testing.T) {
	server, _ := newServer(redfish.Traits{})
	c := connect(t, listen(t, server))
	for raw, want := range map[string]api.PowerState{
		`"On"`: api.PowerOn, `"Off"`: api.PowerOff, `"OFF"`: api.PowerOff,
		`"PoweringOff"`: api.PowerTransitioning, `"PoweringOn"`: api.PowerTransitioning, `"Reset"`: api.PowerTransitioning,
		`"Paused"`: api.PowerUnknown, `null`: api.PowerUnknown, `""`: api.PowerUnknown, `0`: api.PowerUnknown, `false`: api.PowerUnknown,
	} {
		server.SetFaults(redfish.Faults{PowerState: raw})
		if got, err := c.Power(t.Context()); got != want || (err != nil) != (want == api.PowerUnknown) {
			t.Errorf("%s: got %s, %v; want %s", raw, got, err, want)
		}
	}
}

func TestRedfishActionsWithoutEffect(t *testing.T) {
	t.Parallel()
	server, power := newServer(redfish.Traits{})
	c := connect(t, listen(t, server))
	power.PowerOn("")
	server.SetFaults(redfish.Faults{Ignore: true})
	wantNoEffect(t, func(ctx context.Context) error { return cycle(ctx, c) })
	wantNoEffect(t, func(ctx context.Context) error { return c.SetNextBoot(ctx, api.BootDeviceNetwork) })
	wantNoEffect(t, func(ctx context.Context) error { return c.SetIdentify(ctx, true) })

	// The machine does go off, but the BMC never says so.
	server.SetFaults(redfish.Faults{PowerState: "null"})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		testbed.Poll(func() bool { return ctx.Err() != nil || !power.PoweredOn() })
		time.AfterFunc(4*firstPause, cancel)
	}()
	if err := c.SetPower(ctx, api.PowerOff); err == nil || !slices.Equal(server.State().Resets, []string{"ForceOff"}) {
		t.Errorf("a power-off that was never read back: %v after %v", err, server.State().Resets)
	}
}

func cycle(ctx context.Context, c Controller) error {
	if err := c.SetPower(ctx, api.PowerOff); err != nil {
		return err
	}
	return c.SetPower(ctx, api.PowerOn)
}

func TestRedfishUnsupported(t *testing.T) {
	server, power := newServer(redfish.Traits{ResetTypes: []string{"PushPowerButton"}, ActionInfo: true, BootTargets: []string{"Hdd"}})
	c := connect(t, listen(t, server))
	power.PowerOn("")
	wantError(t, c.SetPower(t.Context(), api.PowerOff), ErrUnsupported)
	wantError(t, c.SetNextBoot(t.Context(), api.BootDeviceNetwork), ErrUnsupported)
}

// A power cycle must not leave the machine off, and a request for power must not restart it.
func TestRedfishPowersOnWithoutOn(t *testing.T) {
	for _, kind := range []string{"ForceRestart", "PowerCycle"} {
		server, power := newServer(redfish.Traits{ResetTypes: []string{"ForceOff", kind}})
		c := connect(t, listen(t, server))
		check(t, c.SetPower(t.Context(), api.PowerOn))
		check(t, c.SetPower(t.Context(), api.PowerOn))
		if got := strings.Join(server.State().Resets, " "); got != kind || !power.PoweredOn() {
			t.Errorf("resets: %s, want %s; the machine is on: %v", got, kind, power.PoweredOn())
		}
	}
}

func TestWrongMachineAdvice(t *testing.T) {
	for reported, want := range map[Identity]string{
		{UUID: otherUUID}: "nothing to compare", {Serial: "S654321"}: "if its address is right",
	} {
		err := expectation{machine: Identity{Serial: machine.Serial}}.wrongMachineError(system{Identity: reported})
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestIdentityMatches(t *testing.T) {
	const vendorDefault = "03000200-0400-0500-0006-000700080009"
	for _, c := range []struct {
		name               string
		expected, reported Identity
		want               bool
	}{
		{"other byte order", machine, Identity{strings.ToUpper(api.SwapUUID(machine.UUID)), ""}, true},
		{"padded serial", machine, Identity{"", " s123456 "}, true},
		{"UUID with a placeholder serial", machine, Identity{machine.UUID, "To be filled by O.E.M."}, true},
		{"serial with a placeholder UUID", Identity{vendorDefault, "S123456"}, machine, true},
		{"blade with the chassis's serial", machine, Identity{otherUUID, machine.Serial}, false},
		{"cloned UUID", machine, Identity{machine.UUID, "S654321"}, false},
		{"placeholders", Identity{vendorDefault, "0123456789"}, Identity{vendorDefault, "0123456789"}, false},
		{"nothing to compare", Identity{machine.UUID, ""}, Identity{"", machine.Serial}, false},
		{"nothing reported", machine, Identity{}, false},
	} {
		if got := c.reported.matches(c.expected); got != c.want {
			t.Errorf("%s: got %v", c.name, got)
		}
	}
}

func TestRedfishWrongMachine(t *testing.T) {
	server, power := newServer(redfish.Traits{SessionsOnly: true})
	e, ctx := listen(t, server), t.Context()
	_, err := Connect(ctx, e, Identity{otherUUID, "S654321"})
	wantError(t, err, ErrWrongMachine)
	if n := server.State().Sessions; n != 0 {
		t.Errorf("%d sessions are left", n)
	}

	c := connect(t, e)
	server.SetIdentity(otherUUID, password)
	state, err := c.Power(ctx)
	for _, err := range []error{err, c.SetPower(ctx, api.PowerOn), c.SetPower(ctx, api.PowerOff), c.SetNextBoot(ctx, api.BootDeviceDisk), c.SetIdentify(ctx, true)} {
		wantError(t, err, ErrWrongMachine)
	}
	if s := server.State(); state != api.PowerUnknown || power.PoweredOn() || s.NextBoot != "" || s.Identify {
		t.Errorf("acted on another machine: %s, %+v", state, s)
	}
}

func TestEmptySlotIsNotTheMachine(t *testing.T) {
	const slot = `{"@odata.id":%q,"UUID":%q,"PowerState":%q,"Status":{"State":%q}}`
	var isPulled atomic.Bool
	server, _ := newServer(redfish.Traits{})
	mux := http.NewServeMux()
	mux.Handle("/", server)
	mux.HandleFunc(systemsPath, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"Members":[{"@odata.id":"%[1]s/old"},{"@odata.id":"%[1]s/new"}]}`, systemsPath)
	})
	mux.HandleFunc(systemsPath+"/{slot}", func(w http.ResponseWriter, r *http.Request) {
		if r.PathValue("slot") == "old" || isPulled.Load() {
			fmt.Fprintf(w, slot, r.URL.Path, machine.UUID, "Off", "Absent")
		} else {
			fmt.Fprintf(w, slot, r.URL.Path, machine.UUID, "On", "Enabled")
		}
	})
	e := listen(t, mux)
	e.SystemPath = systemsPath + "/old"
	c := connect(t, e)
	state, err := c.Power(t.Context())
	check(t, err)
	if state != api.PowerOn {
		t.Errorf("a blade that has moved is %s", state)
	}

	isPulled.Store(true)
	wantError(t, errorOf(c.Power(t.Context())), ErrWrongMachine)
	wantError(t, errorOf(Connect(t.Context(), e, machine)), ErrWrongMachine)
}

func TestRedfishPin(t *testing.T) {
	server, _ := newServer(redfish.Traits{})
	address, pin, stop := server.Listen()
	defer stop()
	certificate, err := Probe(t.Context(), address)
	if err != nil || certificate.Fingerprint != pin {
		t.Fatalf("Probe: %+v, %v", certificate, err)
	}
	e := Endpoint{Protocol: api.BMCRedfish, Address: address, Username: "admin", Password: password}
	for _, e.Fingerprint = range []string{"", strings.Repeat("ab", 32)} {
		_, err := Connect(t.Context(), e, machine)
		wantError(t, err, ErrCertificate)
	}
	if n := server.State().Requests; n != 0 {
		t.Errorf("%d requests reached a BMC that is not pinned", n)
	}
	e.Fingerprint, e.Password = pin, "wrong"
	_, err = Connect(t.Context(), e, machine)
	wantError(t, err, ErrCredentials)
	if n := server.State().FailedLogins; n != 1 {
		t.Errorf("%d failed logins, want 1", n)
	}
}

func TestRedfishHang(t *testing.T) {
	t.Parallel()
	server, _ := newServer(redfish.Traits{})
	server.SetFaults(redfish.Faults{Hang: true})
	e := listen(t, server)
	e.RequestTimeout = 100 * time.Millisecond
	_, err := Connect(t.Context(), e, machine)
	wantError(t, err, ErrUnreachable)
}

func TestRedfishHostileResponses(t *testing.T) {
	// httptest's servers share a certificate, so the pin alone would not stop these requests.
	var leaked atomic.Int32
	elsewhere := listen(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) { leaked.Add(1) })).Address
	for _, c := range []struct {
		want    string
		systems http.HandlerFunc
	}{
		{"another address", func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "https://"+elsewhere, http.StatusTemporaryRedirect)
		}},
		{"another address", func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "http://"+r.Host, http.StatusTemporaryRedirect)
		}},
		{"another address", func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"Members":[{"@odata.id":"@%s/"}]}`, elsewhere)
		}},
		{"redirects too often", func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, systemsPath, http.StatusTemporaryRedirect)
		}},
		{"larger than 1 MiB", func(w http.ResponseWriter, _ *http.Request) {
			for err := error(nil); err == nil; _, err = w.Write(make([]byte, 1<<16)) {
			}
		}},
		{"too many values", func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"Members":[%s0]}`, strings.Repeat("0,", maxValues+1))
		}},
		{"not valid Redfish", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<html>") }},
		{"HTTP 500;", func(w http.ResponseWriter, r *http.Request) {
			w.WriteHeader(500)
			fmt.Fprintf(w, `{"error":{"code":%q}}`, r.Header.Get("Authorization"))
		}},
	} {
		server, _ := newServer(redfish.Traits{})
		mux := http.NewServeMux()
		mux.Handle("/", server)
		mux.Handle(systemsPath, c.systems)
		e := listen(t, mux)
		err := withGrowingDeadline(t, func(ctx context.Context) error { return errorOf(Connect(ctx, e, machine)) })
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %s", err, c.want)
		}
	}
	if leaked.Load() != 0 {
		t.Error("a request went to another address")
	}
}

func TestRedfishShutdownNeverCutsPower(t *testing.T) {
	server, power := newServer(redfish.Traits{})
	c := connect(t, listen(t, server))
	check(t, power.PowerOn(""))
	server.SetFaults(redfish.Faults{Ignore: true})
	wantNoEffect(t, c.Shutdown)
	server.SetFaults(redfish.Faults{})
	check(t, c.Shutdown(t.Context()))
	if got := strings.Join(server.State().Resets, " "); got != "GracefulShutdown" || power.PoweredOn() {
		t.Errorf("resets: %s; the machine is on: %v", got, power.PoweredOn())
	}

	server, power = newServer(redfish.Traits{ResetTypes: []string{"On", "ForceOff", "PushPowerButton"}})
	check(t, power.PowerOn(""))
	wantError(t, connect(t, listen(t, server)).Shutdown(t.Context()), ErrUnsupported)
}

func TestRedfishClock(t *testing.T) {
	server, _ := newServer(redfish.Traits{})
	c := connect(t, listen(t, server))
	for text, want := range map[string]time.Time{"1970-01-01T05:45:10+05:45": time.Unix(10, 0), "yesterday": {}} {
		server.SetFaults(redfish.Faults{DateTime: text})
		if got := c.Clock(t.Context()); !got.Equal(want) {
			t.Errorf("%s: got %v, want %v", text, got, want)
		}
	}
}
