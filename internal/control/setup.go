package control

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/proto/setup"
)

// A prepared setup is everything that an approval is about to be bound to.
type prepared struct {
	registration.SetupInputs
	plan api.SetupPlan
}

// prepare realizes a request against the disks that were surveyed. What it leaves
// open is as it was imported for the machine.
func (s session) prepare(ctx context.Context, uuid string, q api.SetupRequest) (p prepared, err error) {
	if p.SetupInputs, err = s.store.SetupInputs(ctx, uuid); err != nil {
		return p, err
	}
	r := p.Registration
	switch {
	case r.SurveyedAt == nil && r.DisconnectReason != "":
		return p, api.Problemf(api.CodeConflict,
			"machine %s is away (%s), and its disks were not surveyed: power it on, or restart it, and look again when it has announced itself", uuid, r.DisconnectReason)
	case r.SurveyedAt == nil:
		return p, api.Problemf(api.CodeConflict,
			"machine %s has announced itself, but its disks were not surveyed yet: wait until its booter has asked it, and look at the booter's log if that does not come", uuid)
	}
	kind := api.LinuxImage
	if p.Image != nil {
		image, err := s.store.Image(ctx, cmp.Or(p.Image.Digest, p.Image.Name))
		if err != nil {
			return p, err
		}
		kind = image.Kind
	}
	if x := p.Expected; x != nil {
		q = imported(q, x.ExpectedRow, kind)
	}
	q.Pool = cmp.Or(q.Pool, api.DefaultPool(kind, q.Layout))
	if err := s.store.CheckHostnameAvailable(ctx, q.Hostname, uuid); err != nil {
		return p, err
	}
	if p.plan, err = disklayout.Realize(uuid, r.Serial, r.Disks, q); err != nil {
		return p, err
	}
	p.plan.Warnings = append(p.plan.Warnings, p.Warnings...)
	p.plan.Image, p.plan.PublicKey = p.Image, p.Session.PublicKey
	p.plan.Digest = setup.PlanDigest(p.plan)
	return p, nil
}

// imported fills in what was imported for a machine where a request says nothing.
// A layout is of a kind of pool: with another kind than was imported it is the
// rules' to choose.
func imported(q api.SetupRequest, x api.ExpectedRow, image api.ImageKind) api.SetupRequest {
	if q.Hostname == "" {
		q.Hostname = x.Hostname
	}
	if q.Layout == "" && (q.Pool == "" || q.Pool == cmp.Or(x.Pool, api.DefaultPool(image, x.Layout))) {
		q.Layout = x.Layout
	}
	if q.Pool == "" {
		q.Pool = x.Pool
	}
	return q
}

func (s session) PlanSetup(ctx context.Context, serverUUID string, q api.SetupRequest) (api.SetupPlan, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.SetupPlan{}, err
	}
	p, err := s.prepare(ctx, uuid, q)
	return p.plan, err
}

// ApproveSetup hands the rows what the operator saw and what is true now; only
// they, inside the store's transaction, say yes.
func (s session) ApproveSetup(ctx context.Context, serverUUID string, a api.SetupApproval) (api.SetupGrant, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.SetupGrant{}, err
	}
	p, err := s.prepare(ctx, uuid, a.SetupRequest)
	if err != nil {
		return api.SetupGrant{}, err
	}
	if p.Session.ID != "" && p.Session.PublicKey == "" {
		return api.SetupGrant{}, api.Problemf(api.CodeConflict,
			"machine %s announced no public key, so its credential could not be kept from others on the boot segment: boot it with an image made by muster", uuid)
	}
	now := s.now()
	if err := sendable(p.plan, now); err != nil {
		return api.SetupGrant{}, err
	}
	return s.store.ApproveSetup(ctx, now, s.by, uuid, registration.Approval{
		Plan:           p.plan,
		ReviewedDigest: a.Plan,
		Session:        p.Session,
		SurveyedAt:     *p.Registration.SurveyedAt,
		LayoutValid:    true,
		Confirmed:      confirmed(p.Registration, a.Confirm),
		Deadline:       now.Add(api.SetupDeadline),
	})
}

// sendable refuses a plan that could not be sent to the machine, before
// anything is made for it.
func sendable(plan api.SetupPlan, now time.Time) error {
	_, err := setup.Order{ServerUUID: plan.ServerUUID, Epoch: 1, Time: now, Hostname: plan.Hostname, Plan: plan, Bundle: make([]byte, 8<<10)}.Env()
	if err != nil {
		return api.Invalid("exclude", "%v", err)
	}
	return nil
}

// confirmed tells whether the operator repeated what is written on the machine.
func confirmed(r api.Registration, said string) bool {
	said = strings.TrimSpace(said)
	if r.Serial != "" {
		return said == r.Serial
	}
	return strings.EqualFold(said, r.ServerUUID)
}

// TakeBundle seals the secrets, which the store has just made, to the machine,
// and spells the order that goes with them.
func (s session) TakeBundle(ctx context.Context, serverUUID string, r api.TakeRequest) (api.TakenBundle, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.TakenBundle{}, err
	}
	now := s.now()
	return s.store.TakeBundle(ctx, now, s.by, uuid, r, func(reg api.Registration, publicKey string, secrets registration.Secrets) (api.TakenBundle, error) {
		key, err := setup.ParsePublicKey(publicKey)
		if err != nil {
			return api.TakenBundle{}, err
		}
		sealed, err := setup.Seal(key, setup.Bundle{
			ServerUUID: uuid, Epoch: reg.SetupEpoch, Plan: reg.DiskLayout.Digest, ProofKey: secrets.ProofKey,
			URL: s.url, CA: string(s.authority.PEM()), APIKey: secrets.APIKey, Tickets: secrets.Tickets,
		})
		if err != nil {
			return api.TakenBundle{}, err
		}
		env, err := setup.Order{
			ServerUUID: uuid, Epoch: reg.SetupEpoch, Time: now, Hostname: reg.DiskLayout.Hostname, Plan: *reg.DiskLayout, Bundle: sealed,
		}.Env()
		return api.TakenBundle{Epoch: reg.SetupEpoch, Script: setup.Script, Env: env}, err
	})
}

func (s session) SetupComplete(ctx context.Context, serverUUID string, o api.SetupOutcome) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.SetupComplete(ctx, s.now(), s.by, uuid, o)
}

func (s session) SetupFailed(ctx context.Context, serverUUID string, o api.SetupOutcome) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.SetupFailed(ctx, s.now(), s.by, uuid, o)
}

// Tick ends what is overdue: setups, codes, keys, rescues, probes, windows, and
// the bus sessions of booters that are gone.
func (c *Control) Tick(ctx context.Context) error {
	c.ticking.Lock()
	defer c.ticking.Unlock()
	now := c.now() // once: a clock that jumps must not end things out of their order
	done, err := c.store.Expire(ctx, now)
	if done != (fleet.Expired{}) {
		c.log.Info("ended what was overdue", "setups", done.Setups, "claim_codes", done.Codes, "keys", done.Keys, "rescues", done.Rescues, "probes", done.Probes, "windows", done.Windows, "doors_forgotten", done.Tokens, "claims", done.Claims)
	}
	if err == nil && now.Sub(c.opened) >= store.BooterSilence { // booters had the time to speak
		lost := 0
		if lost, err = c.store.EndSilentSessions(ctx, now); lost > 0 {
			c.log.Warn("machines count as away from the boot bus: their booters are silent", "machines", lost)
		}
	}
	return errors.Join(err, c.tellFlaps(ctx))
}
