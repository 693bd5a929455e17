package registration

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
)

const tokenColumns = `id, secret_hash, comment, as_node, created_at, created_by, expires_at,
 used_at, used_by, nonce_hash, key_id, revoked_at, revoked_by`

var (
	addTokenQuery = db.Define("enrollment-tokens/add", `
INSERT INTO enrollment_tokens (`+tokenColumns+`) VALUES ($1, $2, $3, $4, $5, $6, $7, NULL, '', NULL, '', NULL, '')`)
	getTokenQuery = db.Define("enrollment-tokens/get", `SELECT `+tokenColumns+` FROM enrollment_tokens WHERE id = $1`)
	tokenList     = db.DefineList(&db.List{
		Name:       "enrollment-tokens/list",
		Key:        []db.Key{db.IntKey("created_at"), db.TextKey("id")},
		Descending: true,
		Select:     `SELECT ` + tokenColumns + ` FROM enrollment_tokens`,
	})
	unusedTokensQuery = db.Define("enrollment-tokens/unused", `
SELECT `+tokenColumns+` FROM enrollment_tokens
WHERE created_by = $1 AND used_at IS NULL AND revoked_at IS NULL AND expires_at > $2
ORDER BY created_at, id`)
	// The WHERE clause of useTokenQuery makes a token single-use, even with concurrent redemptions.
	useTokenQuery = db.Define("enrollment-tokens/use", `
UPDATE enrollment_tokens SET used_at = $2, used_by = $3, nonce_hash = $4, key_id = $5
WHERE id = $1 AND used_at IS NULL AND revoked_at IS NULL AND expires_at > $2`)
	replaceTokenKeyQuery = db.Define("enrollment-tokens/renew", `UPDATE enrollment_tokens SET key_id = $3 WHERE id = $1 AND key_id = $2`)
	revokeTokenQuery     = db.Define("enrollment-tokens/revoke", `
UPDATE enrollment_tokens SET revoked_at = $2, revoked_by = $3 WHERE id = $1 AND used_at IS NULL AND revoked_at IS NULL`)
)

// scanToken reads a row of tokenColumns, and derives the token's state at now.
func scanToken(scan db.Scan, now time.Time) (e enrollmentToken, err error) {
	err = scan(&e.ID, &e.SecretHash, &e.Comment, &e.AsNode, &e.CreatedAt, &e.CreatedBy, &e.ExpiresAt,
		&e.UsedAt, &e.UsedBy, &e.NonceHash, &e.AgentKeyID, &e.RevokedAt, &e.RevokedBy)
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

func findToken(from db.Querier, id string, now time.Time) (e enrollmentToken, found bool, err error) {
	return db.CollectOne(from, getTokenQuery, []any{id}, func(scan db.Scan) (enrollmentToken, error) { return scanToken(scan, now) })
}

// TokenSubject returns the audit subject of an enrollment token.
func TokenSubject(id string) string { return "enrollment-token/" + id }

// EnrollmentTokens returns one page of enrollment tokens, without secrets.
func (s *Service) EnrollmentTokens(ctx context.Context, f api.EnrollmentTokenFilter) (page api.Page[api.EnrollmentToken], err error) {
	now := s.CredentialTime(s.Now())
	q := tokenList.Page(f.Paging)
	if f.State != "" {
		if err := api.OneOf("state", f.State, []api.TokenState{api.TokenUnused, api.TokenUsed, api.TokenExpired, api.TokenRevoked}); err != nil {
			return page, err
		}
		q.Where(`$1 = CASE
 WHEN used_at IS NOT NULL THEN 'used'
 WHEN revoked_at IS NOT NULL THEN 'revoked'
 WHEN expires_at <= $2 THEN 'expired'
 ELSE 'unused' END`, string(f.State), now)
	}
	q.Search(f.Search, "id", "comment")
	return db.QueryPage(ctx, s.DB, "listing enrollment tokens", q, func(scan db.Scan) (api.EnrollmentToken, error) {
		e, err := scanToken(scan, now)
		return e.EnrollmentToken, err
	})
}

// IssueEnrollmentToken creates and encodes an enrollment token. The database stores
// only a hash of its secret.
func (op Operations) IssueEnrollmentToken(ctx context.Context, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, error) {
	token, err := op.blankToken(ctx)
	if err != nil {
		return api.IssuedEnrollmentToken{}, err
	}
	issued, secret, err := op.CreateEnrollmentToken(ctx, op.Now(), op.by, n)
	if err != nil {
		return issued, err
	}
	token.ID, token.Secret = issued.ID, secret
	issued.Token, err = token.Encode()
	return issued, err
}

// blankToken returns a token without an ID or secret. It has only what a machine needs to find and trust
// the control plane: its addresses and the fingerprint of its CA.
func (s *Service) blankToken(ctx context.Context) (t enrolltoken.Token, err error) {
	t.URL = s.URL
	if t.OtherURLs, err = s.replicas.OtherAddresses(ctx); err != nil {
		return t, err
	}
	if err := s.keys.RefreshAuthority(ctx); err != nil {
		return t, err
	}
	// The token names the newest CA, because it may be redeemed after a rotation has retired the older one.
	t.Fingerprint, err = hex.DecodeString(s.Authority.Newest().Fingerprint())
	return t, err
}

// CreateEnrollmentToken creates an enrollment token and returns its secret, which is not
// stored. If the token names a node, that node must be live.
func (s *Service) CreateEnrollmentToken(
	ctx context.Context, now time.Time, by api.Caller, n api.IssueEnrollmentTokenRequest,
) (issued api.IssuedEnrollmentToken, secret []byte, err error) {
	ttl := time.Duration(n.ExpiresIn) * time.Second
	switch {
	case n.ExpiresIn == 0:
		ttl = api.DefaultEnrollmentTokenTTL
	case n.ExpiresIn < 60 || n.ExpiresIn > int(api.MaxEnrollmentTokenTTL/time.Second):
		return issued, nil, api.Invalid("expires_in_seconds", "a token's lifetime must be from a minute to 30 days (2592000 s)")
	}
	if len(n.Comment) > api.MaxCommentBytes || !api.Printable(n.Comment) {
		return issued, nil, api.Invalid("comment", "a comment must be one line of at most %d bytes", api.MaxCommentBytes)
	}
	err = s.Write(ctx, "issuing an enrollment token", now, by, func(t *store.Tx) error {
		issued, secret, err = issueToken(t, n, ttl)
		return err
	})
	return issued, secret, err
}

// issueToken stores and audits an enrollment token that lasts for ttl, and returns its secret. For a token
// that names a node, it also describes what redeeming the token would do.
func issueToken(
	t *store.Tx, n api.IssueEnrollmentTokenRequest, ttl time.Duration,
) (issued api.IssuedEnrollmentToken, secret []byte, err error) {
	if err := auth.CheckSession(t); err != nil {
		return issued, nil, err
	}
	if n.ConfirmOff && n.AsNode == "" {
		return issued, nil, api.Invalid("confirm_off", "applies only to a token for an existing node")
	}
	if n.AsNode != "" {
		m, err := loadTokenNode(t, n.AsNode)
		if err != nil {
			return issued, nil, err
		}
		outcome := m.EnrollmentOutcome(true)
		outcome.Reason = fmt.Sprintf("machine %s would be node %s again; "+
			"any other hardware takes over the node, with its placements, disks and labels, "+
			"and machine %s leaves the fleet with its key revoked", m.UUID, n.AsNode, m.UUID)
		issued.EnrollmentOutcome = &outcome
	}
	id, err := t.Store.NewID()
	if err != nil {
		return issued, nil, err
	}
	if secret, err = t.Store.RandomBytes(32); err != nil {
		return issued, nil, err
	}
	now := t.Store.CredentialTime(t.Now)
	issued.EnrollmentToken = api.EnrollmentToken{
		ID: id, State: api.TokenUnused, Comment: n.Comment, AsNode: n.AsNode,
		CreatedAt: now, CreatedBy: t.Caller.String(), ExpiresAt: now.Add(ttl),
	}
	secretHash := store.HashSecret(string(secret))
	if _, err := t.Exec(addTokenQuery, id, secretHash, n.Comment, n.AsNode, now, issued.CreatedBy, issued.ExpiresAt); err != nil {
		return issued, nil, err
	}
	d := db.Detail{"expires_at": issued.ExpiresAt, "comment": n.Comment, "as_node": n.AsNode}
	if n.ConfirmOff {
		d["confirm_off"] = true // this is stored only in the audit entry, where confirmsOff reads it
	}
	_, err = t.Audit(actionIssueToken, TokenSubject(id), d)
	return issued, secret, err
}

// loadTokenNode loads the machine of the node that a token names. The node must not be
// decommissioned or expunged.
func loadTokenNode(t *store.Tx, node string) (*store.Machine, error) {
	n, found, err := db.CollectOne(t, store.NodeByIDQuery, []any{node}, store.ScanNode)
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, api.Invalid("as_node", "there is no node %.64q; list nodes with muster machine ls", node)
	}
	if n.State == api.NodeDecommissioned {
		return nil, api.Problemf(api.CodeConflict, "node %s is decommissioned; "+
			"its machine can only enroll as a new node, with a token that names no node", n.Title())
	}
	if n.Policy == api.PolicyExpunged {
		return nil, api.Problemf(api.CodeConflict, "node %s is expunged and cannot be enrolled again; "+
			"readmit its machine (muster machine readmit %s), and enroll it as a new node", n.Title(), n.ServerUUID)
	}
	return t.LoadMachine(n.ServerUUID)
}

// RevokeEnrollmentToken revokes an unused token. It is idempotent, and returns a
// conflict for a used token.
func (op Operations) RevokeEnrollmentToken(ctx context.Context, id string) error {
	if !auth.KeyIDPattern.MatchString(id) {
		return api.Invalid("id", "a token ID is 12 letters and digits; see muster auth token ls")
	}
	return op.Write(ctx, "revoking an enrollment token", op.Now(), op.by, func(t *store.Tx) error {
		e, found, err := findToken(t, id, t.Now)
		switch {
		case err != nil:
			return err
		case !found:
			return api.Problemf(api.CodeNotFound, "there is no enrollment token %s; list tokens with muster auth token ls", id)
		case e.State == api.TokenUsed:
			return api.Problemf(api.CodeConflict, "enrollment token %s was already used by machine %s; "+
				"to undo that, disable the machine's registration", id, e.UsedBy)
		case e.RevokedAt != nil:
			return nil
		}
		return e.revoke(t)
	})
}

// revoke revokes a token that is neither used nor revoked, and audits that.
func (e enrollmentToken) revoke(t *store.Tx) error {
	if _, err := t.Audit("revoke_token", TokenSubject(e.ID), db.Detail{"comment": e.Comment}); err != nil {
		return err
	}
	return t.UpdateOne(revokeTokenQuery, e.ID, t.Now, t.Caller.String())
}

// FindUnusedTokens is a store.AccessFinder for enrollment tokens.
func FindUnusedTokens(from db.Querier, now time.Time, creator string) ([]store.Access, error) {
	return db.Collect(from, unusedTokensQuery, []any{creator, now}, func(scan db.Scan) (store.Access, error) {
		e, err := scanToken(scan, now)
		a := api.CreatedAccess{Subject: TokenSubject(e.ID), Description: "unused"}
		if e.Comment != "" {
			a.Description += fmt.Sprintf(", %q", e.Comment)
		}
		return store.Access{CreatedAccess: a, Revoke: e.revoke}, err
	})
}

// Enroll enrolls a machine, and rate-limits attempts with invalid tokens by source address. A valid
// token is accepted even from a throttled source, because its 256-bit secret cannot be guessed.
func (op Operations) Enroll(ctx context.Context, r api.EnrollRequest) (api.EnrollReply, error) {
	now := op.Now()
	reply, err := op.RedeemToken(ctx, now, op.by, r)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = op.enrollLimiter.Reject(now, op.by.Source, err)
	}
	return reply, err
}

// RedeemToken enrolls a machine with a token and returns its agent key. It creates no boot
// record.
func (s *Service) RedeemToken(ctx context.Context, now time.Time, by api.Caller, q api.EnrollRequest) (reply api.EnrollReply, err error) {
	secret, err := checkEnrollRequest(q)
	if err != nil {
		return reply, err
	}
	// Reject wrong tokens in a read transaction, so that guessing cannot hold up the database's writes.
	if err := s.Read(ctx, "checking an enrollment token", func(r *db.ReadTx) error {
		_, err := authenticateToken(r, q.TokenID, secret, now)
		return err
	}); err != nil {
		return reply, err
	}
	uuid, info, err := parseSysinfo(q.ServerUUID, q.Hostname, q.Sysinfo)
	if err != nil {
		return reply, err
	}
	if err := checkRegister(api.RegisterRequest{ConsolePort: q.ConsolePort, ConsolePin: q.ConsolePin}); err != nil {
		return reply, err
	}
	var rejection error
	err = s.Write(ctx, "redeeming an enrollment token", now, by, func(t *store.Tx) error {
		reply, rejection, err = enrollWithToken(t, uuid, q, secret, info)
		if rejection != nil {
			// A rejection leaves the token valid, so its holder could repeat this to flood the audit log.
			t.LimitAudit()
		}
		return err
	})
	if err != nil {
		return reply, err
	}
	return reply, rejection
}

// checkEnrollRequest validates the form of a request's token and nonce, and returns the decoded secret.
func checkEnrollRequest(q api.EnrollRequest) (secret []byte, err error) {
	if !auth.KeyIDPattern.MatchString(q.TokenID) {
		return nil, api.Invalid("token_id", "a token ID is 12 letters and digits")
	}
	badSecret := api.Invalid("secret", "a token secret must be 32 bytes in base64url without padding")
	if secret, err = base64.RawURLEncoding.DecodeString(q.Secret); err != nil {
		return nil, badSecret
	}
	if len(secret) != 32 {
		return nil, badSecret
	}
	if !isHex(q.Nonce, 32) {
		return nil, api.Invalid("nonce", "must be 32 hex digits, generated anew for each enrollment")
	}
	return secret, nil
}

// authenticateToken returns the token that matches id and secret, whatever its state.
func authenticateToken(from db.Querier, id string, secret []byte, now time.Time) (enrollmentToken, error) {
	e, found, err := findToken(from, id, now)
	if err != nil {
		return e, err
	}
	// The secret is hashed even for an unknown ID, so that both mistakes take the same time.
	if !store.ConstantTimeEqual(e.SecretHash, store.HashSecret(string(secret))) || !found {
		return e, api.Problemf(api.CodeUnauthenticated,
			"this enrollment token is unknown; ask an operator to issue one (muster auth token issue)")
	}
	return e, nil
}

// enrollWithToken redeems a token for the machine with the given UUID. A caller without the token's
// secret learns nothing; a caller with it gets the exact reason for a failure. A failure does not use up
// the token. A conflict with another machine's identifiers is returned in the result rejection instead of
// err, so that the transaction commits the record of the conflict.
func enrollWithToken(
	t *store.Tx, uuid string, q api.EnrollRequest, secret []byte, info store.Sysinfo,
) (reply api.EnrollReply, rejection, err error) {
	token, err := authenticateToken(t, q.TokenID, secret, t.Store.CredentialTime(t.Now))
	if err != nil {
		return reply, nil, err
	}
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return reply, nil, err
	}
	retry := token.isRetry(m, q.Nonce, t.Now)
	if token.State != api.TokenUnused && !retry {
		return reply, nil, token.spentError(m)
	}
	// Load the UUIDs, serial numbers and MAC addresses that are too common to identify a machine.
	shared, err := t.SharedEvidence()
	if err != nil {
		return reply, nil, err
	}
	if row, ok := shared.UUID(uuid); ok && m.StoredState == lifecycle.NoRegistration {
		return reply, nil, sharedUUIDError(uuid, row)
	}
	if token.AsNode != "" {
		old, err := loadTokenNode(t, token.AsNode)
		if err != nil {
			return reply, nil, err
		}
		if old.UUID != m.UUID {
			return takeOver(t, old, m, shared, token, q, info)
		}
	}

	// The machine either enrolls without naming a node, or enrolls again as its own node.
	f := lifecycle.Facts{TokenValid: true, SameMachine: true, MayReplace: token.AsNode != "" || retry}
	var existing *store.Machine
	var verdict inventory.Verdict
	if token.AsNode == "" {
		if existing, verdict, err = checkIdentity(t, m, shared, info); err != nil {
			return reply, nil, err
		}
		f.SameMachine = existing == nil
	} else {
		// A token for a node accepts whatever hardware the machine has now, except for the NICs of other
		// machines.
		anomaly, err := withholdForeignNICs(t, m, shared, &info)
		if err != nil {
			return reply, nil, err
		}
		if err := t.RecordIdentityAnomaly(m.UUID, anomaly, info.Facts); err != nil {
			return reply, nil, err
		}
	}
	outcome := m.EnrollmentOutcome(f.MayReplace)
	next, _, err := m.Transition(lifecycle.Redeem, f)
	if err != nil {
		if existing != nil && m.InConflict(lifecycle.Redeem, f) {
			rejection = explainConflict(err, verdict)
			return reply, rejection, recordConflict(t, existing, uuid, info, verdict, bootMACOf(info), t.Caller.Source)
		}
		return reply, nil, suggestReenrollment(m, err)
	}

	if err := clearOwnConflict(t, m, bootMACOf(info)); err != nil {
		return reply, nil, err
	}
	if token.AsNode != "" {
		if err := suspendKeyHolder(t, token.AsNode); err != nil {
			return reply, nil, err
		}
	}
	reply, err = completeRedemption(t, m, next, redemption{
		event: lifecycle.Redeem, token: token, request: q, info: info, outcome: outcome, retry: retry,
	})
	return reply, nil, err
}

// redemption holds a validated enrollment token and the enrollment that it authorizes.
type redemption struct {
	event    api.Event
	token    enrollmentToken
	request  api.EnrollRequest
	info     store.Sysinfo
	outcome  api.EnrollmentOutcome
	retry    bool   // the machine repeats a request whose response was lost
	replaces string // UUID of the node's previous machine, for a takeover
}

// completeRedemption saves an enrollment by token: it updates the registration, replaces the machine's
// agent key, and uses up the token. If new hardware takes over an existing node, the node must already be
// attached to m.
func completeRedemption(t *store.Tx, m *store.Machine, next lifecycle.State, x redemption) (reply api.EnrollReply, err error) {
	token, q := x.token, x.request
	r := m.Registration

	// Copy what the machine reports into its registration. A node keeps its name, even after a
	// reinstallation or on new hardware.
	// A retry cannot change the name or serial number with which the first attempt admitted the machine.
	if m.HasLiveNode() {
		r.Hostname = m.Node.Hostname
	}
	hostname, serial := r.Hostname, r.Serial
	r.ApplySysinfo(x.info)
	if !x.retry {
		serial = r.Serial
	}
	if m.HasLiveNode() || x.retry {
		if err := withholdNames(t, m, hostname, serial); err != nil {
			return reply, err
		}
	}
	d := db.Detail{
		"from": m.StoredState, "token": token.ID, "issued_by": token.CreatedBy,
		"hostname": r.Hostname, "serial": r.Serial, "macs": r.MACs, "comes_as": x.outcome.Outcome,
	}
	if x.replaces != "" {
		d["replaces"], d["node_id"] = x.replaces, m.Node.ID
	}

	// Replace the agent key.
	if r.BoundKeyID != "" {
		d["revoked_key"] = r.BoundKeyID
		if err := t.DeleteCredentials(m.UUID); err != nil {
			return reply, err
		}
	}
	if r.BoundKeyID, err = t.Store.NewID(); err != nil {
		return reply, err
	}
	d["api_key"] = r.BoundKeyID
	r.EnrollmentMethod = api.EnrollByToken
	r.LastSeen, r.SourceAddress = t.Now, t.Caller.Source
	r.ConsolePort, r.ConsolePin = q.ConsolePort, q.ConsolePin
	r.UsedCodeHash, r.PollHash = nil, nil
	if reply.APIKey, err = mintAgentKey(t, m); err != nil {
		return reply, err
	}

	// The token records the key that it was exchanged for, by which isRetry recognizes a retry.
	if x.retry {
		d["again"] = true
		err = t.UpdateOne(replaceTokenKeyQuery, token.ID, token.AgentKeyID, r.BoundKeyID)
	} else {
		err = t.UpdateOne(useTokenQuery, token.ID, t.Now, m.UUID, store.HashSecret(q.Nonce), r.BoundKeyID)
	}
	if err != nil {
		return reply, err
	}
	seq, err := t.Audit(string(x.event), store.RegistrationSubject(m.UUID), d)
	if err != nil {
		return reply, err
	}
	if err := t.SaveMachine(m, next, seq); err != nil {
		return reply, err
	}
	reply.ServerUUID, reply.NodeID = m.UUID, r.NodeID
	reply.State, reply.Warnings = r.State, r.Warnings
	reply.EnrollmentOutcome = x.outcome
	reply.EnrollmentOutcome.NodeID = m.Node.ID
	return reply, saveSysinfo(t, m, x.info)
}

// suggestReenrollment appends advice for the operator to err, if err is the conflict that rejects an
// enrollment because muster already knows the machine.
func suggestReenrollment(m *store.Machine, err error) error {
	var p *api.Problem
	if !errors.As(err, &p) || p.Code != api.CodeConflict {
		return err
	}
	switch m.StoredState {
	case api.Approved:
		p.Detail += ": " + m.EnrollmentOutcome(false).Reason
	case api.AwaitingSetup:
		p.Detail += ". To install it, run muster machine approve " + m.UUID +
			". To keep its disks, run muster machine forget " + m.UUID + ", which also stops its network boot, and enroll it again"
	case api.SettingUp:
		p.Detail += ": wait for its setup to end, or run muster machine cancel-setup " + m.UUID
	}
	return err
}

// enrollmentToken is the row of an enrollment token.
type enrollmentToken struct {
	api.EnrollmentToken
	SecretHash []byte
	NonceHash  []byte // hash of the nonce in the request that redeemed the token
	AgentKeyID string // the key that the token was exchanged for
}

// isRetry reports whether the machine that redeemed the token is repeating its request, because the
// response with its key was lost. That is allowed for api.EnrollmentRetryWindow, and only while the lost
// key is still the machine's.
func (e *enrollmentToken) isRetry(m *store.Machine, nonce string, now time.Time) bool {
	if e.State != api.TokenUsed || e.UsedBy != m.UUID {
		return false
	}
	hasSameNonce := store.ConstantTimeEqual(e.NonceHash, store.HashSecret(nonce))
	isInTime := now.Before(e.UsedAt.Add(api.EnrollmentRetryWindow))
	keyIsCurrent := m.StoredState == api.Approved && m.Registration.BoundKeyID == e.AgentKeyID
	return hasSameNonce && isInTime && keyIsCurrent
}

// spentError returns the error for a revoked, expired or used token, with the next step.
func (e *enrollmentToken) spentError(m *store.Machine) error {
	p := api.Problemf(api.CodeConflict, "enrollment token %s was revoked; ask an operator to issue another", e.ID)
	switch e.State {
	case api.TokenExpired:
		p.Detail = fmt.Sprintf("enrollment token %s expired at %s; ask an operator to issue another", e.ID, e.ExpiresAt.Format(time.RFC3339))
	case api.TokenUsed:
		p.Detail = fmt.Sprintf("enrollment token %s was already used by machine %s; "+
			"tokens are single-use, so ask an operator to issue another", e.ID, e.UsedBy)
		if e.UsedBy == m.UUID && m.Node.ID != "" {
			p.Detail = fmt.Sprintf("enrollment token %s was already used by this machine; "+
				"if the response was lost, ask an operator to issue another for its node (muster auth token issue --as %s)", e.ID, m.Node.ID)
		}
	}
	p.State = string(e.State)
	return p
}

// suspendKeyHolder withdraws a node's permission to hold the master key when the node is enrolled again,
// because its new credential goes to whoever has the enrollment token. The node's musterd replica keeps
// running until it is replaced, or until an admin allows the node again.
func suspendKeyHolder(t *store.Tx, nodeID string) error {
	h, err := selfhost.FindKeyHolder(t, nodeID)
	if err != nil {
		return err
	}
	if h.State != api.HolderAllowed {
		return nil
	}
	return selfhost.SetKeyHolderState(t, h, api.HolderLeaving, selfhost.ActionDenyReplica,
		db.Detail{"reason": "the node was enrolled again"})
}
