package agent

import (
	"errors"
	"maps"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Uploads decides which documents a node sends: only those that the control plane lacks. It learns
// what that has from api.LinkService.LinkStored, so nothing is saved on the node. It asks after a
// start, after a failure, and in place of a report that repeats the last one. A database that has
// lost a document therefore gets it again, also if nobody noticed the loss.
//
// The zero value is ready to use. It is not safe for concurrent use.
type Uploads struct {
	stored   map[api.Document]string // digests; nil if unknown
	started  bool                    // a query has been answered
	reported bool                    // a report was offered since the last query
}

// Send calls upload unless the control plane has document. ask calls LinkStored. What has no
// api.DocumentDigest is always sent.
func (u *Uploads) Send(document any, ask func(api.StoredQuery) (api.StoredDocuments, error), upload func() error) error {
	kind, digest := api.DocumentDigest(document)
	if kind == "" {
		return upload()
	}
	r, isReport := document.(resource.Report)
	// The first two complete a command. A failure comes with the latest log lines.
	always := isReport &&
		(r.Trigger == resource.TriggerRequested || r.Trigger == resource.TriggerRetire || r.Outcome == resource.OutcomeFailed)
	if u.stored == nil || isReport && !always && u.reported && u.Has(kind, digest) {
		if err := u.query(ask); err != nil {
			return err
		}
	}
	u.reported = u.reported || isReport
	if !always && u.Has(kind, digest) {
		return nil
	}
	if err := upload(); err != nil {
		u.Forget() // it may have arrived all the same
		return err
	}
	u.stored[kind] = digest // also if it was trimmed: sending it again at once would change nothing
	return nil
}

func (u *Uploads) query(ask func(api.StoredQuery) (api.StoredDocuments, error)) error {
	u.Forget()
	a, err := ask(api.StoredQuery{Starting: !u.started})
	if err != nil && !isRejection(err) { // a rejected query must not withhold the documents
		return err
	}
	u.stored, u.started, u.reported = map[api.Document]string{}, true, false
	maps.Copy(u.stored, a.Digests)
	return nil
}

// Has reports whether the control plane is known to have the document with this digest.
func (u *Uploads) Has(kind api.Document, digest string) bool {
	return u.stored != nil && u.stored[kind] == digest
}

// Polled notes the result of a poll. After a failure, the next answer may come from a database that
// was restored. Such a database drops health that it has issued no declaration for, so a
// declaration asks for the health again.
func (u *Uploads) Polled(a api.LinkResponse, err error) {
	if err != nil {
		u.Forget()
	} else if a.Declaration != nil {
		delete(u.stored, api.HealthDocument)
	}
}

// Forget makes the next Send ask again.
func (u *Uploads) Forget() { u.stored = nil }

// ErrListNeeded means that the control plane lacks a package list which the agent no longer holds.
var ErrListNeeded = errors.New("the control plane asked for the package list")

// SendSoftware sends the summary of s, and its package list only if the control plane has it from no node.
// send calls LinkSoftware.
func SendSoftware(s api.Software, send func(api.Software) (api.SoftwareReceipt, error)) error {
	receipt, err := send(api.Software{SoftwareSummary: s.SoftwareSummary})
	if err != nil || !receipt.WantsList {
		return err
	}
	if len(s.Packages) == 0 {
		return ErrListNeeded
	}
	_, err = send(s)
	return err
}
