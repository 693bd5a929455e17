package store

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// registrationColumns lists the columns of the table registrations, in the order that scanRegistration
// and rowValues use. In the queries that write a row, $1 is therefore server_uuid and $2 is rev.
const registrationColumns = `server_uuid, rev, state, enrollment_method, hostname, manufacturer, product, serial, macs, node_id,
 registered_at, last_seen, approved_at, refreshed_at,
 code_hash, code_expires, code_used, poll_hash, key_id, credential,
 boot_mac, session, source, public_key,
 setup_attempt, setup_deadline, bundle, operation_id, last_setup_error, setup_session, setup_key, proof_hash,
 pi_name, pi_digest, disk_layout, surveyed_at, survey_session, disks,
 console_port, console_pin, conflicts, host_version, seq, was_disabled,
 session_booter, session_run, session_seq, disconnect_reason, survey_error, reported_hostname, warnings, setup_permit`

var (
	getRegistrationQuery = db.Define("registrations/get", `SELECT `+registrationColumns+` FROM registrations WHERE server_uuid = $1`)

	registrationList = db.DefineList(&db.List{Name: "registrations/list", Key: []db.Key{db.TextKey("server_uuid")},
		Within: OfLimitedMachines,
		Select: `SELECT ` + registrationColumns + ` FROM registrations`})

	addRegistrationQuery = db.Define("registrations/add", `
INSERT INTO registrations (`+registrationColumns+`)
VALUES (`+Placeholders(1, 52)+`)`)

	setRegistrationQuery = db.Define("registrations/set", `
UPDATE registrations SET (`+strings.TrimPrefix(registrationColumns, "server_uuid, ")+`)
 = (`+Placeholders(2, 52)+`)
WHERE server_uuid = $1 AND rev = $53 AND state = $54`)

	dropRegistrationQuery = db.Define("registrations/drop", `DELETE FROM registrations WHERE server_uuid = $1 AND rev = $2 AND state = $3`)

	SysinfoQuery          = db.Define("sysinfos/get", `SELECT document FROM sysinfos WHERE server_uuid = $1`)
	keepRefreshQuery      = db.Define("sysinfos/keep-refresh", `UPDATE sysinfos SET refresh_seq = $3 WHERE server_uuid = $1 AND refresh_seq = $2`)
	dropSysinfoQuery      = db.Define("sysinfos/drop", `DELETE FROM sysinfos WHERE server_uuid = $1`)
	dropTicketsQuery      = db.Define("tickets/drop", `DELETE FROM ticket_keys WHERE server_uuid = $1`)
	allRegistrationsQuery = db.Define("views/registrations", `SELECT `+registrationColumns+` FROM registrations ORDER BY server_uuid`)
)

// Placeholders returns "$from, …, $to".
func Placeholders(from, to int) string {
	ps := make([]string, 0, to-from+1)
	for i := from; i <= to; i++ {
		ps = append(ps, fmt.Sprintf("$%d", i))
	}
	return strings.Join(ps, ", ")
}

// Registration is a row of the registrations table: the public fields plus private
// state.
type Registration struct {
	api.Registration
	rev             int64
	CodeHash        []byte
	UsedCodeHash    []byte // hash of the last approved code, to detect reuse
	PollHash        []byte
	CredentialState lifecycle.Credential
	BundleState     lifecycle.Bundle

	// ReportedHostname is the hostname that the machine last reported. It differs from Hostname
	// if that name was taken, or if an operator renamed the node.
	ReportedHostname string

	AnnouncedMAC  string
	SessionID     string     // identifies the machine's open connection to its booter; "" if it has none
	SourceAddress string     // the machine's network address
	AnnouncedKey  string     // the public key that the machine announced
	Bus           BusSession // the booter at the other end of the current or last connection

	SetupSession   string // the SessionID of the only connection for which the setup approval is valid
	SetupKey       string // the public key with which the machine's new credentials are encrypted
	ProofHash      string
	SurveySession  string
	AgentVersion   string
	wasDisabled    bool // the machine has been disabled since an operator last approved it
	admitted       bool // when the row was read, the machine was a node or was being set up
	Seq            int64
	StoredEvidence string // last stored hardware identifiers, for change detection
}

// rowValues returns the values of registrationColumns.
func (r *Registration) rowValues() ([]any, error) {
	var encodeErr error
	text := func(v any) string {
		b, err := json.Marshal(v)
		if err != nil {
			encodeErr = err
		}
		return string(b)
	}
	var layout any
	if r.DiskLayout != nil {
		layout = text(r.DiskLayout)
	}
	image := ImageRefOrZero(r.AssignedImage)
	return []any{
		r.ServerUUID, r.rev, string(r.State), string(r.EnrollmentMethod), r.Hostname, r.Manufacturer, r.Product, r.Serial, text(r.MACs), r.NodeID,
		r.RegisteredAt, r.LastSeen, r.ApprovedAt, r.RefreshedAt,
		nilIfEmpty(r.CodeHash), r.ApprovalCodeExpires, nilIfEmpty(r.UsedCodeHash), nilIfEmpty(r.PollHash), r.BoundKeyID, string(r.CredentialState),
		r.AnnouncedMAC, r.SessionID, r.SourceAddress, r.AnnouncedKey,
		r.SetupAttempt, r.SetupDeadline, string(r.BundleState), r.OperationID, r.LastSetupError, r.SetupSession, r.SetupKey, r.ProofHash,
		image.Name, image.Digest, layout, r.SurveyedAt, r.SurveySession, text(r.Disks),
		r.ConsolePort, r.ConsolePin, text(r.Conflicts), r.AgentVersion, r.Seq, r.wasDisabled,
		r.Bus.Booter, r.Bus.Run, r.Bus.Seq, r.Bus.EndReason, r.SurveyError, r.ReportedHostname, text(r.Warnings), string(r.SetupPermit),
	}, encodeErr
}

func nilIfEmpty(b []byte) any {
	if len(b) == 0 {
		return nil
	}
	return b
}

func scanRegistration(scan db.Scan) (*Registration, error) {
	r := new(Registration)
	var imageName, imageDigest string
	err := scan(
		&r.ServerUUID, &r.rev, &r.State, &r.EnrollmentMethod, &r.Hostname, &r.Manufacturer, &r.Product, &r.Serial, db.JSON(&r.MACs), &r.NodeID,
		&r.RegisteredAt, &r.LastSeen, &r.ApprovedAt, &r.RefreshedAt,
		&r.CodeHash, &r.ApprovalCodeExpires, &r.UsedCodeHash, &r.PollHash, &r.BoundKeyID, &r.CredentialState,
		&r.AnnouncedMAC, &r.SessionID, &r.SourceAddress, &r.AnnouncedKey,
		&r.SetupAttempt, &r.SetupDeadline, &r.BundleState, &r.OperationID, &r.LastSetupError, &r.SetupSession, &r.SetupKey, &r.ProofHash,
		&imageName, &imageDigest, db.JSON(&r.DiskLayout), &r.SurveyedAt, &r.SurveySession, db.JSON(&r.Disks),
		&r.ConsolePort, &r.ConsolePin, db.JSON(&r.Conflicts), &r.AgentVersion, &r.Seq, &r.wasDisabled,
		&r.Bus.Booter, &r.Bus.Run, &r.Bus.Seq, &r.Bus.EndReason, &r.SurveyError, &r.ReportedHostname, db.JSON(&r.Warnings), &r.SetupPermit,
	)
	if err != nil {
		return nil, fmt.Errorf("registration %s: %w", r.ServerUUID, err)
	}
	r.AssignedImage = imageRefOrNil(imageName, imageDigest)
	r.BundleTaken = r.BundleState == lifecycle.BundleTaken
	r.Booter, r.DisconnectReason = r.Bus.Booter, r.UnreachableReason()
	r.StoredEvidence = r.evidenceText()
	r.admitted = r.NodeID != "" || r.State == api.SettingUp
	return r, nil
}

// FindRegistrationEitherOrder returns the registration for a UUID in either byte order, or nil.
func FindRegistrationEitherOrder(from db.Querier, uuid string) (*Registration, error) {
	r, err := FindRegistration(from, uuid)
	if err != nil {
		return nil, err
	}
	if other := api.SwapUUID(uuid); r == nil && other != uuid {
		return FindRegistration(from, other)
	}
	return r, nil
}

// FindRegistration returns the registration with exactly this UUID, or nil.
func FindRegistration(from db.Querier, uuid string) (*Registration, error) {
	r, _, err := db.CollectOne(from, getRegistrationQuery, []any{uuid}, scanRegistration)
	return r, err
}

// PutRegistration inserts a new registration, or updates an existing one. An update fails if the row has
// changed since r was read, or if its stored state is not prev.
func (t *Tx) PutRegistration(r *Registration, prev api.RegistrationState) error {
	if err := t.saveEvidence(r); err != nil {
		return err
	}
	old := r.rev
	r.rev++
	vs, err := r.rowValues()
	if err != nil {
		return err
	}
	if old == 0 {
		_, err := t.Exec(addRegistrationQuery, vs...)
		return err
	}
	return t.UpdateOne(setRegistrationQuery, append(vs, old, string(prev))...)
}

// AddMAC adds mac to the sorted r.MACs, unless it is empty or present.
func (r *Registration) AddMAC(mac string) {
	if mac != "" && !slices.Contains(r.MACs, mac) {
		r.MACs = append(r.MACs, mac)
		slices.Sort(r.MACs)
	}
}

// ImageRefOrZero returns *i, or the zero value if i is nil.
func ImageRefOrZero(i *api.ImageRef) api.ImageRef {
	if i == nil {
		return api.ImageRef{}
	}
	return *i
}

func imageRefOrNil(name, digest string) *api.ImageRef {
	if name == "" && digest == "" {
		return nil
	}
	return &api.ImageRef{Name: name, Digest: digest}
}

// PublicRegistration returns the registration's API form. Its LastSeen includes heartbeats that have
// not yet been written to the database.
func (s *Store) PublicRegistration(r *Registration) api.Registration {
	p := r.Registration
	if at, ok := s.LastHeartbeat(p.ServerUUID); ok && at.After(p.LastSeen) {
		p.LastSeen = at
	}
	return p
}

// Elapsed reports whether now is at least the given duration later than the time *at. It reports true
// if the pointer is nil.
func Elapsed(now time.Time, at *time.Time, within time.Duration) bool {
	return at == nil || !now.Before(at.Add(within))
}

// Registrations returns one page of registrations, without sysinfo.
func (s *Store) Registrations(ctx context.Context, f api.RegistrationFilter) (page api.Page[api.Registration], err error) {
	q := registrationList.Page(f.Paging)
	db.EqualOneOf(q, "state", "state", f.State, api.RegistrationStates)
	if mac, err := api.ParseMAC(f.Name); err == nil { // a serial number can look like a MAC address
		q.Where("macs LIKE $1 OR lower($2) IN (lower(hostname), lower(serial))", "%"+mac+"%", strings.TrimSpace(f.Name))
	} else {
		q.Named(f.Name, []string{"hostname", "serial"}, "server_uuid", SwappedUUID("server_uuid"))
	}
	q.Search(f.Search, "server_uuid", "hostname", "serial", "product", "macs")
	err = s.Snapshot(ctx, "listing registrations", func(r *db.ReadTx) error {
		rows, err := db.ReadPage(r, q, scanRegistration)
		if err != nil {
			return err
		}
		uuids := db.ColumnOf(rows.Items, func(reg *Registration) string { return reg.ServerUUID })
		expunged := tombstones{}
		if err := r.EachBatch(tombstonesQuery, uuids, expunged.add); err != nil {
			return err
		}
		live, err := findUnapprovedLiveNodes(r, uuids)
		page = api.Page[api.Registration]{Items: make([]api.Registration, len(rows.Items)), Next: rows.Next}
		for i, reg := range rows.Items {
			p := s.PublicRegistration(reg)
			p.Tombstone = expunged[p.ServerUUID]
			p.EnrollmentOutcome = listedOutcome(reg, live[p.ServerUUID], p.Tombstone)
			page.Items[i] = p
		}
		return err
	})
	return page, err
}

// RegistrationNotFound returns the problem for a UUID that has no registration.
func RegistrationNotFound(uuid string) error {
	return api.Problemf(api.CodeNotFound, "no machine with UUID %s is registered", uuid)
}

// EndWithReason applies an event that ends a machine's setup or revokes its key, and audits the reason.
// If a setup was running, the reason also becomes the machine's LastSetupError. If the event changes
// nothing, EndWithReason does nothing.
func (t *Tx) EndWithReason(m *Machine, e api.Event, f lifecycle.Facts, reason string) error {
	next, changed, err := m.Transition(e, f)
	if err != nil {
		return err
	}
	if !changed {
		return nil
	}
	d := db.Detail{"from": m.StoredState, "to": next.Registration}
	if reason != "" {
		d["reason"] = reason
	}
	if m.StoredState == api.SettingUp {
		d["setup_attempt"], d["operation_id"] = m.Registration.SetupAttempt, m.Registration.OperationID
		m.Registration.LastSetupError = reason
		m.Registration.SetupSession, m.Registration.SetupKey, m.Registration.ProofHash = "", "", ""
		m.Registration.DiskLayout, m.Registration.OperationID = nil, ""
	}
	if m.Registration.BoundKeyID != "" && next.Credential == lifecycle.NoCredential {
		d["revoked_key"] = m.Registration.BoundKeyID
	}
	seq, err := t.Audit(string(e), RegistrationSubject(m.UUID), d)
	if err != nil {
		return err
	}
	return t.SaveMachine(m, next, seq)
}

// TicketOwner returns the string to pass to Tx.Seal when encrypting a machine's secret for the given
// purpose. The same string is needed to decrypt the secret.
func TicketOwner(uuid, purpose string) string { return uuid + "/" + purpose }

// ValidateLines validates that each value is a single short printable line. Its arguments
// alternate between field name and value.
func ValidateLines(pairs ...string) error {
	for i := 0; i < len(pairs); i += 2 {
		if s := pairs[i+1]; len(s) > 512 || !api.Printable(s) {
			return api.Invalid(pairs[i], "must be one printable line of at most 512 bytes")
		}
	}
	return nil
}

// FindAllRegistrations returns every registration. Those of expunged machines have Tombstone set.
func (s *Store) FindAllRegistrations(from db.Querier) (all []api.Registration, err error) {
	expunged := tombstones{}
	if err := from.Each(allTombstonesQuery, nil, expunged.add); err != nil {
		return nil, err
	}
	err = from.Each(allRegistrationsQuery, nil, func(scan db.Scan) error {
		r, err := scanRegistration(scan)
		if err != nil {
			return err
		}
		r.Tombstone = expunged[r.ServerUUID]
		all = append(all, s.PublicRegistration(r))
		return nil
	})
	return all, err
}
