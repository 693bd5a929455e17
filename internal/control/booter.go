package control

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// ReportSightings validates and records the network boot requests (sightings) that a
// booter saw. One invalid sighting rejects the whole batch, with an error that names
// the field.
func (s session) ReportSightings(ctx context.Context, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	if err := checkBooter(booter); err != nil {
		return nil, err
	}
	for i, v := range seen {
		at := fmt.Sprintf("sightings[%d]", i)
		if _, err := api.ParseMAC(v.MAC); err != nil {
			return nil, api.Invalid(at+".mac", "%v", err)
		}
		for field, text := range map[string]string{"interface": v.Interface, "giaddr": v.Giaddr, "circuit_id": v.CircuitID, "class": v.Class} {
			if err := checkText(at+"."+field, text); err != nil {
				return nil, err
			}
		}
		if v.Arch < 0 || v.Arch > 0xffff {
			return nil, api.Invalid(at+".arch", "%d is not a valid value of DHCP option 93", v.Arch)
		}
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, booter); err != nil {
		return nil, err
	}
	rs, err := s.store.RecordSightings(ctx, s.now(), s.by, booter, seen)
	if err != nil {
		return nil, err
	}
	return rs, s.store.MarkPasswords(ctx, rs)
}

// Feed returns the changes that a booter needs after the given change feed position,
// waiting up to wait for one. It returns early if the server shuts down or the booter
// disconnects.
func (s session) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	if err := checkBooter(booter); err != nil {
		return api.BooterFeed{}, err
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, booter); err != nil {
		return api.BooterFeed{}, err
	}
	if after > 0 { // the booter has processed the feed up to this position
		s.store.RecordBooterPosition(s.now(), booter, after)
	}
	waiting, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	f, err := s.readFeed(ctx, after)
	if err == nil && wait > 0 && f.Seq == after {
		if err = s.store.Wait(waiting, after); err == nil && ctx.Err() == nil {
			f, err = s.readFeed(ctx, after)
		}
	}
	if err == nil { // also while the server shuts down
		f.Checkpoint, err = s.Checkpoint(context.WithoutCancel(ctx))
	}
	return f, err
}

func (s session) readFeed(ctx context.Context, after int64) (api.BooterFeed, error) {
	if err := awaitTurn(ctx, s.feedReads, s.by.KeyID); err != nil {
		return api.BooterFeed{}, err
	}
	defer s.feedReads.Release(s.by.KeyID)
	return s.store.BooterFeed(ctx, after)
}

// Limits of a booter's status report.
const (
	maxReported = 1000
	maxErrors   = api.MaxBooterErrors
	maxSessions = 10_000
)

func (s session) ReportBooter(ctx context.Context, b api.BooterStatus) error {
	if len(b.Staged) > maxReported || len(b.Counters) > maxReported || len(b.Errors) > maxErrors || len(b.OtherServers) > maxErrors || len(b.Loops) > maxReported {
		return api.Invalid("staged", "a report may contain at most %d images, counters and loops, and %d errors and servers", maxReported, maxErrors)
	}
	if len(b.Sessions) > maxSessions {
		return api.Invalid("sessions", "a report may contain at most %d boot bus sessions", maxSessions)
	}
	if err := cmp.Or(checkBooter(b.Booter), checkText("version", b.Version)); err != nil {
		return err
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, b.Booter); err != nil {
		return err
	}
	b.ClockSkewSeconds, b.Time = int64(api.ClockSkew(b.Time, s.now())/time.Second), time.Time{}
	return s.store.SaveBooterStatus(ctx, s.now(), s.by, b)
}

// RemoveBooter removes a booter. It fails shortly after startup, when running booters
// may not have reported yet.
func (s session) RemoveBooter(ctx context.Context, name string) error {
	if up := s.now().Sub(s.servingSince()); up < store.BooterSilence {
		return api.Problemf(api.CodeConflict, "cannot remove a booter yet: the control plane has been up for only %s and needs %s to learn which booters are still running; retry then", up.Round(time.Second), store.BooterSilence)
	}
	return s.store.DeleteBooter(ctx, s.now(), s.by, name)
}

func (s session) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return s.store.Booters(ctx)
}

// Announce records a machine's announcement on the boot bus, repeating the booter's
// validation. The sysinfo is validated by the registration service and the other fields
// here.
func (s session) Announce(ctx context.Context, a api.Announcement) (api.Announced, error) {
	if err := checkSession("session", a.Session); err != nil {
		return api.Announced{}, err
	}
	if err := checkSource(a.Source); err != nil {
		return api.Announced{}, err
	}
	if err := checkPublicKey(a.PublicKey); err != nil {
		return api.Announced{}, err
	}
	if err := checkBooter(a.Booter); err != nil {
		return api.Announced{}, err
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, a.Booter); err != nil {
		return api.Announced{}, err
	}
	return s.store.SaveAnnouncement(ctx, s.now(), s.by, a)
}

func (s session) Survey(ctx context.Context, serverUUID string, v api.Survey) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	if err := checkSession("session", v.Session); err != nil {
		return err
	}
	if err := cleanDisks(&v.Disks, &v.Warnings); err != nil {
		return err
	}
	if err := s.store.AuthorizeMachineBooter(ctx, s.now(), s.by, uuid, ""); err != nil {
		return err
	}
	return s.store.RecordSurvey(ctx, s.now(), s.by, uuid, v)
}

func (s session) SessionChanged(ctx context.Context, serverUUID string, c api.SessionChange) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	for field, id := range map[string]string{"session": c.Session, "lost": c.Lost} {
		if id == "" {
			continue
		}
		if err := checkSession(field, id); err != nil {
			return err
		}
	}
	if err := checkSource(c.Source); err != nil {
		return err
	}
	if err := checkPublicKey(c.PublicKey); err != nil {
		return err
	}
	if c.MAC != "" {
		if c.MAC, err = api.ParseMAC(c.MAC); err != nil {
			return api.Invalid("mac", "%v", err)
		}
	}
	if err := checkText("reason", c.Reason); err != nil {
		return err
	}
	if c.Lost != "" { // only its own booter can lose a connection
		if err := s.store.AuthorizeMachineBooter(ctx, s.now(), s.by, uuid, c.Lost); err != nil {
			return err
		}
	}
	return s.store.SaveSessionChange(ctx, s.now(), s.by, uuid, c)
}
