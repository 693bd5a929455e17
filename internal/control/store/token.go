package store

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const enrolmentColumns = `id, secret_hash, comment, as_node, created_at, created_by, expires_at, used_at, used_by, nonce_hash, key_id, revoked_at, revoked_by`

var (
	addEnrolment = define("enrolment-tokens/add", `
INSERT INTO enrolment_tokens (`+enrolmentColumns+`) VALUES ($1, $2, $3, $4, $5, $6, $7, NULL, '', NULL, '', NULL, '')`)
	getEnrolment  = define("enrolment-tokens/get", `SELECT `+enrolmentColumns+` FROM enrolment_tokens WHERE id = $1`)
	enrolmentsAll = define("enrolment-tokens/list", `SELECT `+enrolmentColumns+` FROM enrolment_tokens ORDER BY created_at DESC, id`)
	// The condition makes a token single-use, even with concurrent redemptions.
	useEnrolment = define("enrolment-tokens/use", `
UPDATE enrolment_tokens SET used_at = $2, used_by = $3, nonce_hash = $4, key_id = $5
WHERE id = $1 AND used_at IS NULL AND revoked_at IS NULL AND expires_at > $2`)
	renewEnrolment  = define("enrolment-tokens/renew", `UPDATE enrolment_tokens SET key_id = $3 WHERE id = $1 AND key_id = $2`)
	revokeEnrolment = define("enrolment-tokens/revoke", `
UPDATE enrolment_tokens SET revoked_at = $2, revoked_by = $3 WHERE id = $1 AND used_at IS NULL AND revoked_at IS NULL`)
	nodeByID = define("nodes/get", `SELECT `+nodeColumns+` FROM nodes WHERE node_id = $1`)
)

// enrolment is the row of an enrollment token.
type enrolment struct {
	api.EnrollmentToken
	secretHash, nonceHash []byte
	keyID                 string
}

func scanEnrolment(scan func(...any) error, now time.Time) (e enrolment, err error) {
	var created, expires int64
	var used, revoked *int64
	err = scan(&e.ID, &e.secretHash, &e.Comment, &e.AsNode, &created, &e.CreatedBy, &expires, &used, &e.UsedBy, &e.nonceHash, &e.keyID, &revoked, &e.RevokedBy)
	e.CreatedAt, e.ExpiresAt, e.UsedAt, e.RevokedAt = fromMicro(created), fromMicro(expires), fromMicroPtr(used), fromMicroPtr(revoked)
	switch {
	case e.UsedAt != nil:
		e.State = api.TokenUsed
	case e.RevokedAt != nil:
		e.State = api.TokenRevoked
	case !now.Before(e.ExpiresAt):
		e.State = api.TokenExpired
	default:
		e.State = api.TokenUnused
	}
	return e, err
}

func findEnrolment(from source, id string, now time.Time) (e enrolment, found bool, err error) {
	err = from.each(getEnrolment, []any{id}, func(scan func(...any) error) error {
		found = true
		e, err = scanEnrolment(scan, now)
		return err
	})
	return e, found, err
}

func enrolmentSubject(id string) string { return "enrollment-token/" + id }

// EnrolmentTokens returns every enrollment token, newest first, without secrets.
func (s *Store) EnrolmentTokens(ctx context.Context, now time.Time) ([]api.EnrollmentToken, error) {
	ts := []api.EnrollmentToken{}
	err := s.read(ctx, "listing enrollment tokens", func(r *reading) error {
		ts = ts[:0]
		return r.each(enrolmentsAll, nil, func(scan func(...any) error) error {
			e, err := scanEnrolment(scan, now)
			ts = append(ts, e.EnrollmentToken)
			return err
		})
	})
	return ts, err
}

// IssueEnrolmentToken creates an enrollment token and returns its secret, which is not
// stored. If the token names a node, that node must be live.
func (s *Store) IssueEnrolmentToken(ctx context.Context, now time.Time, by api.Caller, n api.IssueEnrollmentTokenRequest) (issued api.IssuedEnrollmentToken, secret []byte, err error) {
	life := time.Duration(n.ExpiresIn) * time.Second
	switch {
	case n.ExpiresIn == 0:
		life = api.DefaultEnrollmentTokenTTL
	case n.ExpiresIn < 60 || n.ExpiresIn > int(api.MaxEnrollmentTokenTTL/time.Second):
		return issued, nil, api.Invalid("expires_in_seconds", "a token's lifetime must be from a minute to 30 days (2592000 s)")
	}
	if len(n.Comment) > 200 || !api.Printable(n.Comment) {
		return issued, nil, api.Invalid("comment", "a comment must be one line of at most 200 bytes")
	}
	err = s.write(ctx, "issuing an enrollment token", now, by, func(t *tx) error {
		issued, secret, err = t.issue(n, life)
		return err
	})
	return issued, secret, err
}

func (t *tx) issue(n api.IssueEnrollmentTokenRequest, life time.Duration) (issued api.IssuedEnrollmentToken, secret []byte, err error) {
	if n.AsNode != "" {
		m, err := t.named(n.AsNode)
		if err != nil {
			return issued, nil, err
		}
		c := m.comesAs(true)
		c.Reason = fmt.Sprintf("machine %s would be node %s again; any other hardware takes over the node, with its placements, disks and labels, and machine %s leaves the fleet with its key revoked", m.uuid, n.AsNode, m.uuid)
		issued.EnrollmentOutcome = &c
	}
	id, err := t.s.newID()
	if err != nil {
		return issued, nil, err
	}
	if secret, err = t.s.random(32); err != nil {
		return issued, nil, err
	}
	issued.EnrollmentToken = api.EnrollmentToken{ID: id, State: api.TokenUnused, Comment: n.Comment, AsNode: n.AsNode,
		CreatedAt: t.now, CreatedBy: t.by.String(), ExpiresAt: t.now.Add(life)}
	if _, err := t.exec(addEnrolment, id, hashed(string(secret)), n.Comment, n.AsNode, micro(t.now), issued.CreatedBy, micro(issued.ExpiresAt)); err != nil {
		return issued, nil, err
	}
	_, err = t.record("issue_token", enrolmentSubject(id), detail{"expires_at": issued.ExpiresAt, "comment": n.Comment, "as_node": n.AsNode})
	return issued, secret, err
}

// named loads the machine of the node that a token names. The node must not be
// decommissioned or expunged.
func (t *tx) named(node string) (*machine, error) {
	var n api.Node
	if err := t.each(nodeByID, []any{node}, func(scan func(...any) error) (err error) {
		n, err = scanNode(scan)
		return err
	}); err != nil {
		return nil, err
	}
	if n.ID == "" {
		return nil, api.Invalid("as_node", "there is no node %.64q; list nodes with muster node ls", node)
	}
	if n.State == api.NodeDecommissioned {
		return nil, api.Problemf(api.CodeConflict, "node %s is decommissioned; its machine can only enroll as a new node, with a token that names no node", n.Title())
	}
	if n.Policy == api.PolicyExpunged {
		return nil, api.Problemf(api.CodeConflict, "node %s is expunged and cannot be enrolled again; readmit its machine (muster registration readmit %s), and enroll it as a new node", n.Title(), n.ServerUUID)
	}
	return t.load(n.ServerUUID)
}

// RevokeEnrolmentToken revokes an unused token. It is idempotent, and returns a
// conflict for a used token.
func (s *Store) RevokeEnrolmentToken(ctx context.Context, now time.Time, by api.Caller, id string) error {
	if !keyID.MatchString(id) {
		return api.Invalid("id", "a token ID is 12 letters and digits; see muster token ls")
	}
	return s.write(ctx, "revoking an enrollment token", now, by, func(t *tx) error {
		e, found, err := findEnrolment(t, id, t.now)
		switch {
		case err != nil:
			return err
		case !found:
			return api.Problemf(api.CodeNotFound, "there is no enrollment token %s; list tokens with muster token ls", id)
		case e.State == api.TokenUsed:
			return api.Problemf(api.CodeConflict, "enrollment token %s was already used by machine %s; to undo that, disable the machine's registration", id, e.UsedBy)
		case e.RevokedAt != nil:
			return nil
		}
		if _, err := t.record("revoke_token", enrolmentSubject(id), detail{"comment": e.Comment}); err != nil {
			return err
		}
		return t.change(revokeEnrolment, id, micro(t.now), by.String())
	})
}

// Enrol enrolls a machine with a token and returns its agent key. It creates no boot
// record.
func (s *Store) Enrol(ctx context.Context, now time.Time, by api.Caller, q api.EnrollRequest) (reply api.EnrollReply, err error) {
	secret, err := checkEnrol(q)
	if err != nil {
		return reply, err
	}
	// Reject wrong tokens with a read, so that guessing cannot occupy the writer.
	if err := s.read(ctx, "checking an enrollment token", func(r *reading) error {
		_, err := redeemable(r, q.TokenID, secret, now)
		return err
	}); err != nil {
		return reply, err
	}
	uuid, what, err := read(q.ServerUUID, q.Sysinfo)
	if err != nil {
		return reply, err
	}
	if err := checkRegister(api.RegisterRequest{Hostname: q.Hostname, ConsolePort: q.ConsolePort, ConsolePin: q.ConsolePin}); err != nil {
		return reply, err
	}
	var refused error
	err = s.write(ctx, "redeeming an enrollment token", now, by, func(t *tx) error {
		reply, refused, err = t.enrol(uuid, q, secret, what)
		return err
	})
	if err == nil {
		err = refused
	}
	return reply, err
}

func checkEnrol(q api.EnrollRequest) (secret []byte, err error) {
	if !keyID.MatchString(q.TokenID) {
		return nil, api.Invalid("token_id", "a token ID is 12 letters and digits")
	}
	if secret, err = base64.RawURLEncoding.DecodeString(q.Secret); err != nil || len(secret) != 32 {
		return nil, api.Invalid("secret", "a token secret must be 32 bytes in base64url without padding")
	}
	if b, err := hex.DecodeString(q.Nonce); err != nil || len(b) != 16 {
		return nil, api.Invalid("nonce", "must be 32 hex digits, generated anew for each enrollment")
	}
	return secret, nil
}

// redeemable returns the token that matches id and secret, whatever its state.
func redeemable(from source, id string, secret []byte, now time.Time) (enrolment, error) {
	e, found, err := findEnrolment(from, id, now)
	if err == nil && (!equal(e.secretHash, hashed(string(secret))) || !found) {
		err = api.Problemf(api.CodeUnauthenticated, "this enrollment token is unknown; ask an operator to issue one (muster token issue)")
	}
	return e, err
}

// enrol redeems a token. A caller without the secret learns nothing; a caller with it
// gets the exact reason for a rejection. A rejected attempt does not use up the token.
// A conflict is returned separately from err because the conflicting machine must be
// committed.
func (t *tx) enrol(uuid string, q api.EnrollRequest, secret []byte, what said) (reply api.EnrollReply, refused, err error) {
	e, err := redeemable(t, q.TokenID, secret, t.now)
	if err != nil {
		return reply, nil, err
	}
	m, err := t.load(uuid)
	if err != nil {
		return reply, nil, err
	}
	retry := e.retriedBy(m, q.Nonce, t.now)
	if e.State != api.TokenUnused && !retry {
		return reply, nil, e.spent(m)
	}
	sh, err := t.shared()
	if err != nil {
		return reply, nil, err
	}
	if row, is := sh.UUID(uuid); is && m.had == lifecycle.NoRegistration {
		return reply, nil, sharedUUID(uuid, row)
	}
	if e.AsNode != "" {
		old, err := t.named(e.AsNode)
		if err != nil {
			return reply, nil, err
		}
		if old.uuid != m.uuid {
			return t.takeOver(old, m, sh, e, q, what)
		}
	}
	f := lifecycle.Facts{TokenValid: true, SameMachine: true, MayReplace: e.AsNode != "" || retry}
	var incumbent *machine
	var verdict inventory.Verdict
	if e.AsNode == "" {
		if incumbent, verdict, err = t.judge(m, sh, what); err != nil {
			return reply, nil, err
		}
		f.SameMachine = incumbent == nil
	} else { // the token vouches for the node's hardware, but not for other machines' NICs
		odd, err := t.withhold(m, sh, &what)
		if err == nil {
			err = t.noteOddity(m.uuid, odd, what.facts)
		}
		if err != nil {
			return reply, nil, err
		}
	}
	as := m.comesAs(f.MayReplace)
	next, _, err := m.raise(lifecycle.Redeem, f)
	if err != nil {
		if incumbent != nil && m.contested(lifecycle.Redeem, f) {
			return reply, waiting(err, verdict), t.contest(incumbent, uuid, what, verdict, bootMACOf(what), t.by.Source)
		}
		return reply, nil, m.waysIn(err)
	}
	if m.had == lifecycle.NoRegistration {
		if err := t.roomForMachine(""); err != nil {
			return reply, nil, err
		}
	}
	if err := t.settledIn(m, bootMACOf(what)); err != nil {
		return reply, nil, err
	}
	reply, err = t.redeem(m, next, redemption{event: lifecycle.Redeem, token: e, request: q, what: what, as: as, retry: retry})
	return reply, nil, err
}

// retriedBy reports whether this is a timely retry by the machine that redeemed the
// token. The key in the lost response is then replaced.
func (e *enrolment) retriedBy(m *machine, nonce string, now time.Time) bool {
	return e.State == api.TokenUsed && e.UsedBy == m.uuid && equal(e.nonceHash, hashed(nonce)) &&
		now.Before(e.UsedAt.Add(api.EnrollmentRetryWindow)) && m.had == api.Approved && m.reg.BoundKeyID == e.keyID
}

// spent returns the error for a revoked, expired or used token, with the next step.
func (e *enrolment) spent(m *machine) error {
	p := api.Problemf(api.CodeConflict, "enrollment token %s was revoked; ask an operator to issue another", e.ID)
	switch e.State {
	case api.TokenExpired:
		p.Detail = fmt.Sprintf("enrollment token %s expired at %s; ask an operator to issue another", e.ID, e.ExpiresAt.Format(time.RFC3339))
	case api.TokenUsed:
		p.Detail = fmt.Sprintf("enrollment token %s was already used by machine %s; tokens are single-use, so ask an operator to issue another", e.ID, e.UsedBy)
		if e.UsedBy == m.uuid && m.node.ID != "" {
			p.Detail = fmt.Sprintf("enrollment token %s was already used by this machine; if the response was lost, ask an operator to issue another for its node (muster token issue --as %s)", e.ID, m.node.ID)
		}
	}
	p.State = string(e.State)
	return p
}

// redemption holds a validated token and the enrollment that it authorizes.
type redemption struct {
	event    api.Event
	token    enrolment
	request  api.EnrollRequest
	what     said
	as       api.EnrollmentOutcome
	retry    bool
	replaces string // UUID of the node's previous machine, for a takeover
}

// redeem completes an enrollment by token. For a takeover, the node must already be
// attached to m.
func (t *tx) redeem(m *machine, next lifecycle.State, x redemption) (reply api.EnrollReply, err error) {
	e, q, what, as := x.token, x.request, x.what, x.as
	r := m.reg
	r.take(what)
	if q.Hostname != "" {
		r.Hostname = q.Hostname
	}
	d := detail{"from": m.had, "token": e.ID, "issued_by": e.CreatedBy, "hostname": r.Hostname, "serial": r.Serial, "macs": r.MACs, "comes_as": as.Outcome}
	if x.replaces != "" {
		d["replaces"], d["node_id"] = x.replaces, m.node.ID
	}
	if r.BoundKeyID != "" {
		d["revoked_key"] = r.BoundKeyID
		if err := t.dropCredential(m.uuid); err != nil {
			return reply, err
		}
	}
	if r.BoundKeyID, err = t.s.newID(); err != nil {
		return reply, err
	}
	d["api_key"] = r.BoundKeyID
	r.EnrollmentMethod, r.LastSeen, r.source = api.EnrollByToken, t.now, t.by.Source
	r.ConsolePort, r.ConsolePin, r.claimUsed, r.pollHash = q.ConsolePort, q.ConsolePin, nil, nil
	if reply.APIKey, err = t.mintAgentKey(m); err != nil {
		return reply, err
	}
	if x.retry {
		d["again"] = true
		err = t.change(renewEnrolment, e.ID, e.keyID, r.BoundKeyID)
	} else {
		err = t.change(useEnrolment, e.ID, micro(t.now), m.uuid, hashed(q.Nonce), r.BoundKeyID)
	}
	if err != nil {
		return reply, err
	}
	seq, err := t.record(string(x.event), subject(m.uuid), d)
	if err != nil {
		return reply, err
	}
	if err := t.save(m, next, seq); err != nil {
		return reply, err
	}
	reply.ServerUUID, reply.State, reply.NodeID, reply.EnrollmentOutcome = m.uuid, r.State, r.NodeID, as
	reply.EnrollmentOutcome.NodeID = m.node.ID
	return reply, t.keepSysinfo(m, what)
}
