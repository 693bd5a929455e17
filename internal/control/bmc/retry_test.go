package bmc

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log"
	"math/big"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/redfish"
)

// memoryLogins is a LoginRecord whose window never ends.
type memoryLogins struct{ refusals int }

func (l *memoryLogins) Lock(context.Context) (func(), error) { return func() {}, nil }

func (l *memoryLogins) Check(context.Context, bool) (bool, error) {
	if l.refusals >= MaxRefusedLogins {
		return false, ErrCredentials
	}
	return l.refusals > 0, nil
}

func (l *memoryLogins) Save(_ context.Context, accepted bool) error {
	if l.refusals++; accepted {
		l.refusals = 0
	}
	return nil
}

// confirmed returns the endpoint of a BMC as it is after its confirmation.
func confirmed(t *testing.T, server http.Handler) Endpoint {
	e := listen(t, server)
	c := connect(t, e)
	check(t, c.Close())
	e.Dialect, e.Logins, e.speedup = c.Info().Dialect, &memoryLogins{}, 1000
	e.Confirmed = true
	return e
}

// everyAction logs in, and checks the effect of each action.
func everyAction(t *testing.T, e Endpoint, server *redfish.Server, power *redfish.Switch) {
	t.Helper()
	check(t, power.PowerOn(""))
	c, ctx, before := connect(t, e), t.Context(), len(server.State().Resets)
	defer c.Close()
	check(t, cycle(ctx, c))
	check(t, c.SetNextBoot(ctx, api.BootDeviceNetwork))
	check(t, c.SetIdentify(ctx, true))
	if s := server.State(); !power.PoweredOn() || len(s.Resets) != before+2 || s.NextBoot != "Pxe" || !s.Identify {
		t.Fatalf("the machine is on: %v; %+v", power.PoweredOn(), s)
	}
}

// TestAnyRequestMayFail lets each request fail in turn, from the login to the last read-back.
func TestAnyRequestMayFail(t *testing.T) {
	for _, vendor := range []string{"dell", "hpe", "dgx"} {
		for _, answer := range []redfish.Answer{
			{Status: 503, RetryAfter: 3}, {Status: 500, MessageID: "IDRAC.2.8.SYS518"}, {Status: 401}, {Status: 429},
		} {
			t.Run(vendor+" "+http.StatusText(answer.Status), func(t *testing.T) {
				t.Parallel()
				server, power := newServer(redfish.Vendors[vendor])
				e := confirmed(t, server)
				var requests atomic.Int32
				for failing := int32(1); failing == 1 || failing <= requests.Load(); failing++ {
					requests.Store(0)
					server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
						if r.Method != http.MethodDelete && requests.Add(1) == failing {
							return &answer
						}
						return nil
					}})
					everyAction(t, e, server, power)
				}
			})
		}
	}
}

func TestEveryOtherRequestFails(t *testing.T) {
	server, power := newServer(redfish.Vendors["dgx"])
	e, fails := listen(t, server), false
	server.SetFaults(redfish.Faults{Intercept: func(*http.Request) *redfish.Answer {
		if fails = !fails; fails {
			return &redfish.Answer{Status: 503}
		}
		return nil
	}})
	everyAction(t, e, server, power)
}

func TestChangesAreRepeatedUntilTheyTakeEffect(t *testing.T) {
	for _, answer := range []redfish.Answer{
		{Status: 400, MessageID: "iLO.2.15.InvalidOperationForSystemState"},
		{Status: 400, MessageID: "iLO.2.37.UnableToModifyDuringSystemPOST"},
		{Status: 400, MessageID: "Acme.1.0.E1234"},
		{Status: 409, MessageID: "Base.1.18.ActionParameterValueConflict"},
		{Status: 500, MessageID: "IDRAC.2.8.SYS518"},
		{Status: 204},
	} {
		server, power := newServer(redfish.Traits{BootMode: "Legacy"})
		e, changes := confirmed(t, server), 0
		server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
			if r.Method != http.MethodGet {
				if changes++; changes%6 != 0 {
					return &answer
				}
			}
			return nil
		}})
		everyAction(t, e, server, power)
	}
}

func TestShutdownIsSentOnce(t *testing.T) {
	server, power := newServer(redfish.Traits{})
	c, sent, readings := connect(t, confirmed(t, server)), 0, 0
	check(t, power.PowerOn(""))
	server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
		if r.Method == http.MethodPost {
			sent++
			return &redfish.Answer{Status: 204}
		}
		if readings++; readings == 15 {
			power.PowerOff()
		}
		return nil
	}})
	check(t, c.Shutdown(t.Context()))
	if server.SetFaults(redfish.Faults{}); sent != 1 {
		t.Errorf("the button was pressed %d times", sent)
	}
}

func TestWithdrawnActionAwaitsWhatItSent(t *testing.T) {
	server, power := newServer(redfish.Traits{})
	e, sent, readings := confirmed(t, server), atomic.Int32{}, 0
	e.BeforeRequest = func(context.Context) error {
		if sent.Load() > 0 {
			return errors.New("the action was canceled")
		}
		return nil
	}
	server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
		if r.Method == http.MethodPost {
			sent.Add(1)
			return &redfish.Answer{Status: 204}
		}
		if readings++; readings == 20 {
			power.PowerOn("")
		}
		return nil
	}})
	connect(t, e).SetPower(t.Context(), api.PowerOn)
	if !power.PoweredOn() || sent.Load() != 1 {
		t.Errorf("it returned before the machine was on, or sent %d requests", sent.Load())
	}
}

func TestStartingBMC(t *testing.T) {
	server, power := newServer(redfish.Traits{})
	server.SetFaults(redfish.Faults{NoSystems: 3})
	e := confirmed(t, server)
	server.SetFaults(redfish.Faults{NoSystems: 3})
	everyAction(t, e, server, power)

	var dropped atomic.Int32
	dropping := listen(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if dropped.Add(1) <= 3 {
			panic(http.ErrAbortHandler)
		}
		server.ServeHTTP(w, r)
	}))
	dropping.speedup = 1
	connect(t, dropping)
}

func TestChangedPasswordDoesNotLockTheAccount(t *testing.T) {
	for name, traits := range redfish.Vendors {
		traits.LockAfter = 3
		server, _ := newServer(traits)
		e := confirmed(t, server)
		c := connect(t, e)
		server.SetPassword("changed")
		c.SetPower(t.Context(), api.PowerOn) // a session stays valid
		for range 3 {
			wantError(t, errorOf(Connect(t.Context(), e, machine)), ErrCredentials)
		}
		if s := server.State(); s.Locked || s.FailedLogins != 2 {
			t.Errorf("%s: %+v", name, s)
		}
	}
}

func TestRefusalWithAnotherStatusIsCounted(t *testing.T) {
	for _, status := range []int{http.StatusBadRequest, http.StatusForbidden} {
		server, _ := newServer(redfish.Traits{SessionsOnly: true, LoginRefusal: status, LockAfter: 3})
		e := confirmed(t, server)
		server.SetPassword("changed")
		for range 3 {
			wantError(t, errorOf(Connect(t.Context(), e, machine)), ErrCredentials)
		}
		if s := server.State(); s.FailedLogins != 2 {
			t.Errorf("HTTP %d: %+v", status, s)
		}
	}
}

func TestLastAttemptWaitsForABMCThatStarts(t *testing.T) {
	for name, traits := range redfish.Vendors {
		server, power := newServer(traits)
		e, requests, logins := confirmed(t, server), 0, 0
		server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
			if requests++; requests > 12 {
				return nil
			} else if r.URL.Path != rootPath {
				logins++
			}
			return &redfish.Answer{Status: 401}
		}})
		if everyAction(t, e, server, power); logins != 1 {
			t.Errorf("%s: %d logins were refused", name, logins)
		}
	}
}

func TestFullBMCIsWaitedFor(t *testing.T) {
	server, power := newServer(redfish.Traits{SessionsOnly: true})
	e, logins := confirmed(t, server), 0
	server.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
		if r.Method == http.MethodPost && logins < 5 {
			logins++
			return &redfish.Answer{Status: 400, MessageID: "Base.1.0.CreateLimitReachedForResource"}
		}
		return nil
	}})
	everyAction(t, e, server, power)
}

func TestBootModeThatCannotChange(t *testing.T) {
	server, _ := newServer(redfish.Traits{BootMode: "Legacy", FixedBootMode: true})
	e := listen(t, server)
	err := connect(t, e).SetNextBoot(t.Context(), api.BootDeviceNetwork)
	if err == nil || !strings.Contains(err.Error(), "refuses UEFI") || server.State().NextBoot != "" {
		t.Errorf("got %v and %+v", err, server.State())
	}
	e.LegacyBoot = true
	check(t, connect(t, e).SetNextBoot(t.Context(), api.BootDeviceNetwork))

	server, _ = newServer(redfish.Traits{BootMode: "Legacy", Dell: true})
	check(t, connect(t, listen(t, server)).SetNextBoot(t.Context(), api.BootDeviceDisk))
	if mode := server.State().BootMode; mode != "Legacy" {
		t.Errorf("a Dell's BIOS setting was changed to %s", mode)
	}
}

func TestErrorsKeepTheirCause(t *testing.T) {
	for want, answer := range map[string]redfish.Answer{
		"lacks a license":   {Status: 403, MessageID: "SMC.1.0.OemLicenseNotPassed"},
		"a new password":    {Status: 403, MessageID: "Base.1.12.PasswordChangeRequired"},
		"Operator role":     {Status: 403, MessageID: "Base.1.0.InsufficientPrivilege"},
		`.Other"; see its `: {Status: 403, MessageID: "Acme.1.0.Other"},
	} {
		server, _ := newServer(redfish.Traits{})
		server.SetFaults(redfish.Faults{Intercept: func(*http.Request) *redfish.Answer { return &answer }})
		if _, err := Connect(t.Context(), listen(t, server), machine); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	only := func(suite uint16) *tls.Config {
		return &tls.Config{MaxVersion: tls.VersionTLS12, CipherSuites: []uint16{suite}}
	}
	for want, config := range map[string]*tls.Config{
		"no TLS version above 1.1":       {MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS10},
		"none of muster's cipher suites": only(tls.TLS_RSA_WITH_3DES_EDE_CBC_SHA),
		"negative serial number":         {GetConfigForClient: withNegativeSerial},
		"does not speak TLS":             nil,
		"":                               only(tls.TLS_RSA_WITH_AES_256_CBC_SHA),
	} {
		s := httptest.NewUnstartedServer(nil)
		if s.TLS, s.Config.ErrorLog = config, log.New(io.Discard, "", 0); config == nil {
			s.Start()
		} else {
			s.StartTLS()
		}
		_, err := Probe(t.Context(), s.Listener.Addr().String())
		if s.Close(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func withNegativeSerial(*tls.ClientHelloInfo) (*tls.Config, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(0x7abcde), NotAfter: time.Unix(1e9, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	der[strings.Index(string(der), "\x7a\xbc\xde")] |= 0x80 // package x509 refuses to write one
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}, nil
}

// offeredIdentities returns the values that a refusal offers for Endpoint.AcceptedIdentity.
func offeredIdentities(t *testing.T, refusal error) (values []string) {
	t.Helper()
	wantError(t, refusal, ErrWrongMachine)
	list := regexp.MustCompile(`(reports|": ) ?("[^"]*"(, )?)+`).FindString(refusal.Error())
	for _, quoted := range regexp.MustCompile(`"[^" ]+"`).FindAllString(list, -1) {
		values = append(values, strings.Trim(quoted, `"`))
	}
	return values
}

func TestAcceptedIdentityIsPinned(t *testing.T) {
	server, power := newServer(redfish.Traits{SecondNode: true})
	server.SetIdentity("", machine.Serial)
	e := listen(t, server)
	offered := offeredIdentities(t, errorOf(Connect(t.Context(), e, machine)))
	if !slices.Equal(offered, []string{"2/S123456", "1/S123456"}) {
		t.Fatalf("the refusal offers %q", offered)
	}
	e.AcceptedIdentity = offered[1]
	everyAction(t, e, server, power)

	c := connect(t, e)
	server.SetIdentity("", "$(reboot) 7")
	wantError(t, c.SetPower(t.Context(), api.PowerOff), ErrWrongMachine)
	offered = offeredIdentities(t, errorOf(Connect(t.Context(), e, machine)))
	if !power.PoweredOn() || !slices.Contains(offered, "1/%24%28reboot%29+7") {
		t.Errorf("the machine is on: %v; the refusal offers %q", power.PoweredOn(), offered)
	}
}
