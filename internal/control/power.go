package control

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

// confirmBMCTimeout is shorter than the client's timeout, so that the caller learns the cause.
const confirmBMCTimeout = 25 * time.Second

func (s session) PowerStates(ctx context.Context, f api.PowerFilter) (api.Page[api.MachinePower], error) {
	return s.store.PowerStates(ctx, s.now(), f)
}

func (s session) MachinePower(ctx context.Context, machine string) (api.MachinePower, error) {
	return s.store.MachinePower(ctx, s.now(), machine)
}

func (s session) ReadPower(ctx context.Context, machine string) (api.MachinePower, error) {
	const timeout, interval = 10 * time.Second, 200 * time.Millisecond
	last, err := s.MachinePower(ctx, machine)
	if err != nil || last.BMC == nil || s.checkNotRecovering(ctx) != nil {
		return last, err
	}
	if requested, err := s.store.RequestPowerPoll(ctx, s.now(), machine); err != nil || !requested {
		return last, err
	}
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); {
		if err := ctxtime.Sleep(ctx, interval); err != nil {
			return last, err
		}
		if m, err := s.MachinePower(ctx, machine); err != nil || !m.ObservedAt.Equal(last.ObservedAt) {
			return m, err
		}
	}
	return last, nil
}

func (s session) SetOwnership(ctx context.Context, machine string, r api.OwnershipRequest) (api.MachinePower, error) {
	return s.store.SetOwnership(ctx, s.now(), s.by, machine, r.Ownership)
}

func (s session) RemoveBMC(ctx context.Context, machine string) error {
	return s.store.RemoveBMC(ctx, s.now(), s.by, machine)
}

func (s session) RequestPower(ctx context.Context, r api.PowerRequest) (out api.RequestedPower, err error) {
	if err := s.checkNotRecovering(ctx); err != nil { // nothing would carry it out
		return out, err
	}
	if r.Action == api.PowerActionCycle && !r.Force {
		if err := s.checkMachinesCanBoot(ctx, r.Machines); err != nil {
			return out, err
		}
	}
	var in planner.Input
	if r.Force {
		if in, _, err = s.readInput(ctx, false); err != nil {
			return out, err
		}
	}
	return s.store.QueueRequest(ctx, s.now(), s.by, r, s.markConnected, func(nodeIDs []string) []api.Impact { return planner.RebootImpacts(in, nodeIDs) })
}

// resolveBMC returns address with its host replaced by an IP address that musterd may call.
// The drivers get no name, so a later DNS answer cannot bypass the check.
func (c *Control) resolveBMC(ctx context.Context, address string) (string, error) {
	host, port, err := api.SplitBMCAddress(address)
	if err != nil {
		return "", api.Invalid("address", "%v", err)
	}
	ip, err := egress.Resolve(ctx, host, c.cfg.BMCAllow, "--bmc-allow")
	switch {
	case errors.As(err, new(*egress.RefusedError)):
		return "", api.Invalid("address", "%v", err)
	case err != nil:
		return "", fmt.Errorf("cannot resolve the BMC's name %s; check it, or use its IP address", host)
	case port == "":
		return ip.String(), nil
	}
	return net.JoinHostPort(ip.String(), port), nil
}

// dialBMC logs in to a BMC and checks its identity. configure may be nil.
func (c *Control) dialBMC(ctx context.Context, r api.ConfirmBMCRequest, id bmc.Identity, configure func(*bmc.Endpoint)) (bmc.Controller, error) {
	address, err := c.resolveBMC(ctx, r.Address)
	if err != nil {
		return nil, err
	}
	e := bmc.Endpoint{Protocol: r.Protocol, Address: address, Username: r.Username, Password: r.Password, Fingerprint: r.Fingerprint, AllowCipherSuite3: r.AllowCipherSuite3}
	if configure != nil {
		configure(&e)
	}
	return bmc.Connect(ctx, e, id)
}

// connectBMC logs in to a confirmed BMC and checks that it still belongs to its machine. b comes
// from a lease or a serial session. legacyBoot matters only to SetNextBoot. The
// controller refuses every action unless b's operation is still pending.
func (c *Control) connectBMC(ctx context.Context, b *store.BMC, legacyBoot bool) (bmc.Controller, error) {
	credentials, err := c.store.BMCCredentials(b)
	if err != nil {
		return nil, err
	}
	return c.dialBMC(ctx, credentials, bmc.Identity{UUID: b.UUID, Serial: b.Serial}, func(e *bmc.Endpoint) {
		e.CipherSuite, e.LegacyBoot = b.CipherSuite, legacyBoot
		e.BeforeRequest = func(ctx context.Context) error { return c.store.CheckPowerAction(ctx, b, c.markConnected) }
	})
}

// bmcProblem turns the failure of a call to a BMC into an error for the operator. It is not
// CodeUnavailable, because a client would retry that and could lock the BMC's account.
func bmcProblem(err error) error {
	if errors.As(err, new(*api.Problem)) {
		return err
	}
	return api.Problemf(api.CodeConflict, "%s", describeBMCError(err))
}

// describeBMCError returns one printable line. It may quote the BMC, which is untrusted.
func describeBMCError(err error) string {
	return fmt.Sprintf("%.600s", api.OneLine(err.Error()))
}

func (s session) ProbeBMC(ctx context.Context, r api.ProbeBMCRequest) (api.BMCCertificate, error) {
	ctx, cancel := context.WithTimeout(ctx, confirmBMCTimeout)
	defer cancel()
	address, err := s.resolveBMC(ctx, r.Address)
	if err != nil {
		return api.BMCCertificate{}, bmcProblem(err)
	}
	certificate, err := bmc.Probe(ctx, address)
	if err != nil {
		return api.BMCCertificate{}, bmcProblem(err)
	}
	return api.BMCCertificate{Fingerprint: certificate.Fingerprint, Subject: certificate.Subject, NotAfter: certificate.NotAfter.UTC()}, nil
}

var sha256Hex = regexp.MustCompile(`^[0-9a-f]{64}$`)

// normalizeBMC validates r. It accepts a fingerprint as browsers and openssl print it.
func normalizeBMC(r *api.ConfirmBMCRequest) error {
	r.Fingerprint = strings.ToLower(strings.NewReplacer(":", "", " ", "").Replace(r.Fingerprint))
	isLine := func(s string) bool { return s != "" && len(s) <= 256 && api.Printable(s) }
	switch redfish := r.Protocol == api.BMCRedfish; {
	case !redfish && r.Protocol != api.BMCIPMI:
		return api.Invalid("protocol", "must be redfish or ipmi")
	case !isLine(r.Username):
		return api.Invalid("username", "must be one line of 1 to 256 bytes")
	case !isLine(r.Password):
		return api.Invalid("password", "must be one line of 1 to 256 bytes")
	case redfish && !sha256Hex.MatchString(r.Fingerprint):
		return api.Invalid("fingerprint", "must be the SHA-256 of the BMC's certificate, as 64 hexadecimal digits")
	case !redfish && r.Fingerprint != "":
		return api.Invalid("fingerprint", "applies only to redfish; IPMI has no certificate")
	}
	return nil
}

func (s session) ConfirmBMC(ctx context.Context, machine string, r api.ConfirmBMCRequest) (out api.MachinePower, err error) {
	if err := normalizeBMC(&r); err != nil {
		return out, err
	}
	v := power.VerifiedBMC{ConfirmBMCRequest: r}
	if v.Identity, err = s.store.BMCIdentity(ctx, machine); err != nil {
		return out, err
	}
	if api.IsDryRun(ctx) { // it never sends the password
		if _, err := s.resolveBMC(ctx, r.Address); err != nil {
			return out, bmcProblem(err)
		}
		return out, api.ErrDryRun
	}
	for {
		if err := s.verifyBMC(ctx, &v); err != nil {
			return out, bmcProblem(err)
		}
		if out, err = s.store.SaveVerifiedBMC(ctx, s.now(), s.by, machine, v); !api.IsCode(err, api.CodeConflict) {
			return out, err
		}
		// An imported machine that boots meanwhile gains a UUID, which the BMC must then prove too.
		current, readErr := s.store.BMCIdentity(ctx, machine)
		if readErr != nil || v.Identity.UUID != "" || current.UUID == "" {
			return out, err
		}
		v.Identity = current
	}
}

// verifyBMC logs in to a BMC that is not stored yet, and completes v.
func (c *Control) verifyBMC(ctx context.Context, v *power.VerifiedBMC) error {
	ctx, cancel := context.WithTimeout(ctx, confirmBMCTimeout)
	defer cancel()
	controller, err := c.dialBMC(ctx, v.ConfirmBMCRequest, bmc.Identity(v.Identity), nil)
	if err != nil {
		return err
	}
	defer controller.Close()
	v.CipherSuite, v.ReportedUUID = controller.Info().CipherSuite, controller.Info().UniqueUUID()
	if clock := controller.Clock(ctx); !clock.IsZero() {
		v.ClockSkew = clock.Sub(c.now())
	}
	v.PowerObservation, err = c.observePower(ctx, controller)
	return err
}

// knownPower returns the last reading of a machine's power, or a zero value if uuid does not name
// exactly one machine.
func (s session) knownPower(ctx context.Context, uuid string) (api.MachinePower, error) {
	if uuid == "" {
		return api.MachinePower{}, nil
	}
	p, err := s.store.MachinePower(ctx, s.now(), uuid)
	if api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeConflict) {
		return api.MachinePower{}, nil
	}
	return p, err
}
