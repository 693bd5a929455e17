package registration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/proto/setup"
)

// A preparedSetup holds a setup plan and the inputs that it was built from.
type preparedSetup struct {
	SetupInputs
	plan      api.SetupPlan
	image     api.Image    // the enrollment image
	addresses []netip.Addr // the machine's static IP addresses, if the plan installs a cloud image
}

// prepareSetup builds a setup plan from a request and the surveyed disks. Unset request
// fields default to the values that "muster machine import" stored for the machine.
func (s *Service) prepareSetup(ctx context.Context, uuid string, q api.SetupRequest) (p preparedSetup, err error) {
	if p.SetupInputs, err = s.SetupInputs(ctx, uuid); err != nil {
		return p, err
	}
	r := p.Registration
	switch {
	case r.SurveyedAt == nil && r.DisconnectReason != "":
		return p, api.Problemf(api.CodeConflict,
			"cannot plan the setup of machine %s: it is disconnected (%s) and its disks were not surveyed; "+
				"power it on or restart it, and retry once it has announced itself", uuid, r.DisconnectReason)
	case r.SurveyedAt == nil && r.SurveyError != "":
		return p, api.Problemf(api.CodeConflict,
			"cannot plan the setup of machine %s: its disk survey failed (%s); "+
				"for the next steps, run muster boot explain %[1]s", uuid, r.SurveyError)
	case r.SurveyedAt == nil:
		return p, api.Problemf(api.CodeConflict,
			"cannot plan the setup of machine %s: its disks were not surveyed yet; "+
				"wait for the booter to survey it, and run muster boot explain %[1]s if that does not happen", uuid)
	}
	if q, err = s.withNameAndLabels(ctx, &p.SetupInputs, q); err != nil {
		return p, err
	}
	if tag := p.bootVLAN(); tag != 0 && p.SecureBoot == api.SecureBootOn {
		// This is no refusal, because the firmware may trust an iPXE that the operator has signed.
		p.Warnings = append(p.Warnings, fmt.Sprintf("Secure Boot is on, but on VLAN %d the machine must boot through iPXE, which is not signed; "+
			"turn Secure Boot off first, or its network boots will fail", tag))
	}
	if q.Image != "" {
		p.plan, p.addresses, err = s.planInstall(ctx, p.SetupInputs, q)
		return p, err
	}

	// Without a cloud image, the setup builds a pool, and the machine keeps booting the enrollment image.
	if err := checkPoolRequest(q); err != nil {
		return p, err
	}
	image := api.Image{Kind: api.LinuxImage}
	if p.Image != nil {
		if image, err = s.images.Image(ctx, cmp.Or(p.Image.Digest, p.Image.Name)); err != nil {
			return p, err
		}
	}
	if x := p.Expected; x != nil {
		q = withImportedDefaults(q, x.ExpectedRow, image.Kind)
	}
	q.Pool = cmp.Or(q.Pool, api.DefaultPool(image.Kind, q.Layout))
	p.image = image
	if image.Kind == api.SmartOSImage {
		if err := checkSmartOSOptions(q); err != nil {
			return p, err
		}
	}
	if p.plan, err = disklayout.Realize(uuid, r.Serial, r.Disks, q, p.Reserved...); err != nil {
		// A missing driver may be why the layout lacks disks.
		if problem, ok := errors.AsType[*api.Problem](err); ok && len(problem.Errors) > 0 {
			for _, w := range p.MissingDrivers {
				problem.Errors[0].Message += "; " + w
			}
		}
		return p, err
	}
	if err := disklayout.CheckSecureBoot(p.plan, p.SecureBoot, p.ZFS, image); err != nil {
		return p, err
	}
	if err := disklayout.BindZFS(&p.plan, p.ZFS); err != nil {
		return p, err
	}
	if p.LocalBoot && image.SupportsLocalBoot() && !image.InitrdOnly() {
		disklayout.AddLocalBoot(&p.plan)
	}
	// The boot policy's enrollment image may have changed since the machine booted. The new image, which
	// the machine boots after its setup, may be unable to import the ZFS pool that the running one creates.
	if reason := image.PoolBlocker(p.plan); reason != "" {
		return p, api.Invalid("pool", "after its setup the machine would boot the enrollment image %s, "+
			"which could not import a ZFS pool: %s; "+
			"use btrfs, or select another image with muster boot policy set --enrollment-image", image.Name, reason)
	}
	if reason := installcheck.NetbootBlocker(image, p.Hardware); reason != "" {
		return p, api.Problemf(api.CodeConflict, "cannot plan the setup of machine %s: afterwards it could not boot "+
			"the enrollment image %s: %s; select another image with muster boot policy set --enrollment-image", uuid, image.Name, reason)
	}

	p.plan.Warnings = slices.Concat(p.plan.Warnings, p.MissingDrivers, p.Warnings)
	p.plan.Hold, p.plan.AfterStep = p.Hold, p.AfterStep
	if image.Kind == api.SmartOSImage && p.Session.PublicKey == "" {
		p.plan.Warnings = append(p.plan.Warnings, smartOSWarning)
	}
	p.plan.Image = p.Image
	p.plan.PublicKey, p.plan.Booter = p.Session.PublicKey, r.Booter
	p.plan.Labels, p.plan.NewNote = q.Labels, q.Note
	addBMCPlan(&p.plan, p.SetupInputs, q)
	p.plan.Digest = setup.PlanDigest(p.plan)
	return p, nil
}

// withNameAndLabels returns q with the hostname and all the labels that the new node gets, and with its
// note normalized. It appends to in.Warnings if the machine cannot have the name of its former node.
func (s *Service) withNameAndLabels(ctx context.Context, in *SetupInputs, q api.SetupRequest) (_ api.SetupRequest, err error) {
	wantsKeptName := q.Hostname == "" && !in.Kept.IsZero()
	if q.Hostname, err = s.chooseHostname(ctx, *in, q.Hostname); err != nil {
		return q, err
	}
	if wantsKeptName && !strings.EqualFold(q.Hostname, firstLabel(in.Kept.Hostname)) {
		in.Warnings = append(in.Warnings, fmt.Sprintf("its earlier name %s is not available; to choose another, use --hostname",
			in.Kept.Hostname))
	}
	change := api.LabelChange{Set: q.Labels, Remove: q.DropLabels}
	if q.Labels, _, err = change.Apply(in.OfferedLabels()); err != nil {
		return q, err
	}
	if q.Note == nil {
		return q, nil
	}
	note, err := store.NormalizeNote(*q.Note)
	q.Note = &note
	return q, err
}

// withImportedDefaults fills the request's unset Pool and Layout from x, the row that "muster machine
// import" stored for the machine. A disk layout applies to one kind of pool, such as ZFS or btrfs, so
// the imported layout is ignored if the request selects a different kind.
func withImportedDefaults(q api.SetupRequest, x api.ExpectedRow, image api.ImageKind) api.SetupRequest {
	importedPool := cmp.Or(x.Pool, api.DefaultPool(image, x.Layout))
	if q.Layout == "" && (q.Pool == "" || q.Pool == importedPool) {
		q.Layout = x.Layout
	}
	if q.Pool == "" {
		q.Pool = x.Pool
	}
	return q
}

// PlanSetup returns the plan for a machine's setup, for an operator to review. It changes nothing.
func (s *Service) PlanSetup(ctx context.Context, serverUUID string, q api.SetupRequest) (api.SetupPlan, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return api.SetupPlan{}, err
	}
	p, err := s.prepareSetup(ctx, uuid, q)
	if err != nil {
		return p.plan, err
	}
	p.plan.Note = *cmp.Or(p.plan.NewNote, &p.Note)
	p.plan.Differences, err = s.hardware.DescribeDifferences(ctx, uuid)
	return p.plan, err
}
