package control

import (
	"context"
	"encoding/hex"
	"net/netip"
	"time"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// machineUUID returns the canonical form of a UUID from a request path.
func machineUUID(s string) (string, error) {
	uuid, err := api.ParseUUID(s)
	if err != nil {
		return "", api.Invalid("server_uuid", "%v", err)
	}
	return uuid, nil
}

func (s session) Registrations(ctx context.Context, f api.RegistrationFilter) ([]api.Registration, error) {
	return s.store.Registrations(ctx, f)
}

func (s session) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.store.Registration(ctx, uuid)
}

func (s session) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.store.TransitionRegistration(ctx, s.now(), s.by, uuid, e)
}

func (s session) DeleteRegistration(ctx context.Context, serverUUID string) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.DeleteRegistration(ctx, s.now(), s.by, uuid)
}

func (s session) Nodes(ctx context.Context) ([]api.Node, error) {
	ns, err := s.store.Nodes(ctx)
	for i := range ns {
		s.presence.fillLink(s.now(), &ns[i])
	}
	return ns, err
}

func (s session) ApproveCode(ctx context.Context, code string) (api.Registration, error) {
	return s.approveClaimCode(ctx, "", code)
}

func (s session) ApproveMachine(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.approveClaimCode(ctx, uuid, code)
}

// approveClaimCode approves a machine by claim code. Wrong codes are limited per source
// and in total, because a code has only 30 bits and lasts an hour. An operator who has
// approved from the same source before is exempt from the total limit.
func (s session) approveClaimCode(ctx context.Context, meant, code string) (api.Registration, error) {
	now := s.now()
	refund, err := s.codeLimiter.Reserve(now, s.by.Source, s.approverSources.Contains(s.by.String(), s.by.Source))
	if err != nil {
		return api.Registration{}, err
	}
	r, err := s.store.ApproveMachine(ctx, now, s.by, meant, code)
	if !api.IsCode(err, api.CodeNotFound) {
		refund()
	}
	if err == nil {
		s.approverSources.Add(s.by.String(), s.by.Source)
	}
	return r, err
}

func (s session) Register(ctx context.Context, r api.RegisterRequest) (api.RegisterReply, error) {
	now := s.now()
	if err := s.registerLimiter.Check(now, s.by.Source); err != nil {
		return api.RegisterReply{}, err
	}
	s.registerLimiter.RecordFailure(now, s.by.Source) // count every request: it is an unauthenticated write
	return s.store.Register(ctx, now, s.by, r)
}

// RegisterStatus returns a registration's status, waiting up to wait for approval.
func (s session) RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (api.RegisterStatus, error) {
	if b, err := hex.DecodeString(pollToken); err != nil || len(b) != 16 {
		return api.RegisterStatus{}, api.Invalid("poll_token", "must be the 32 hex digits returned by registration")
	}
	status, err := s.awaitApproval(ctx, pollToken, wait)
	if api.IsCode(err, api.CodeNotFound) {
		err = s.pollTokenLimiter.Reject(s.now(), s.by.Source, err) // a valid token (128 random bits) is never throttled
	}
	return status, err
}

// awaitApproval polls the status only when the change feed mentions this machine,
// because many machines may be waiting at once. The poll that finds the machine
// approved creates its key.
func (s session) awaitApproval(ctx context.Context, pollToken string, wait time.Duration) (status api.RegisterStatus, err error) {
	subject, err := s.store.PollSubject(ctx, pollToken)
	if err != nil {
		return status, err
	}
	err = s.watcher.waitUntil(ctx, subject, wait, func() (bool, error) {
		status, err = s.store.RegisterStatus(ctx, s.now(), s.by, pollToken)
		return status.State != api.Pending, err
	})
	return status, err
}

// Announce records a machine's announcement, repeating the booter's validation. The
// sysinfo is validated by the registration service and the other fields here.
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
	return s.store.Announce(ctx, s.now(), s.by, a)
}

func checkSession(field, session string) error {
	if b, err := hex.DecodeString(session); err != nil || len(b) != 16 {
		return api.Invalid(field, "must be a bus session ID of 32 hex digits")
	}
	return nil
}

func checkSource(source string) error {
	if _, err := netip.ParseAddr(source); source != "" && err != nil {
		return api.Invalid("source", "%.64q is not an address", source)
	}
	return nil
}

func checkPublicKey(key string) error {
	if key == "" {
		return nil
	}
	if _, err := setup.ParsePublicKey(key); err != nil {
		return api.Invalid("public_key", "%v", err)
	}
	return nil
}

// maxText is the maximum length in bytes of a short string reported by a machine. Such
// strings are stored, displayed and compared.
const maxText = 256

func (s session) Survey(ctx context.Context, serverUUID string, v api.Survey) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	if err := checkSession("session", v.Session); err != nil {
		return err
	}
	if err := checkDisks("disks", v.Disks); err != nil {
		return err
	}
	return s.store.Survey(ctx, s.now(), s.by, uuid, v)
}

func checkDisks(field string, disks []api.Disk) error {
	if err := inventory.CheckDisks(disks); err != nil {
		return api.Invalid(field, "%v", err)
	}
	return nil
}

func checkText(field, s string) error {
	if len(s) > maxText || !utf8.ValidString(s) {
		return api.Invalid(field, "must be valid UTF-8 of at most %d bytes", maxText)
	}
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return api.Invalid(field, "must not contain control characters")
		}
	}
	return nil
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
	return s.store.SessionChanged(ctx, s.now(), s.by, uuid, c)
}
