package nodeclient

import (
	"cmp"
	"time"

	"muster.internal/api"
)

// uploads keeps a node from sending documents that the control plane already has, without any state on the
// node's disk. An agent that has just started assumes that the control plane has its documents, and names
// their digests in its poll. The control plane then answers with those that it lacks. The agent has them
// checked in the same way after a request fails, and whenever an apply repeats its report. If the database
// has lost a document, the node therefore sends it again, even if nobody noticed the loss.
//
// The zero value is ready to use.
type uploads struct {
	byKind map[api.Document]*upload
	// hasChanges is set once the control plane has lacked a document. From then on, assuming that it has
	// another would probably only delay that document.
	hasChanges bool
}

// An upload is what the client knows of the control plane's copy of one kind of document.
type upload struct {
	digest     string // empty if the document must be sent
	isDoubtful bool   // the control plane has yet to confirm that it has this digest
	wasSent    bool   // this process has sent a document of this kind

	savedAt time.Duration // by when an accepted poll's renewal of the document is saved; see confirm
}

// of returns the record of a kind of document, and creates it if needed.
func (u *uploads) of(kind api.Document) *upload {
	if u.byKind == nil {
		u.byKind = map[api.Document]*upload{}
	}
	if u.byKind[kind] == nil {
		u.byKind[kind] = new(upload)
	}
	return u.byKind[kind]
}

// skips reports whether the document with this digest need not be sent. If it is the first of its kind, the
// control plane is assumed to have it.
func (u *uploads) skips(kind api.Document, digest string) bool {
	if digest == "" {
		return false // the document cannot be encoded, and sending it reports why
	}
	if u.byKind[kind] == nil && !u.hasChanges {
		*u.of(kind) = upload{digest: digest, isDoubtful: true}
	}
	return u.of(kind).digest == digest
}

// markSent records a successful upload. The control plane may have stored a shortened document, whose digest
// differs. The digest of what was sent is kept anyway, because sending it again would have the same result.
func (u *uploads) markSent(kind api.Document, digest string) {
	*u.of(kind) = upload{digest: digest, wasSent: true}
}

// forget makes the next document of this kind be sent.
func (u *uploads) forget(kind api.Document) {
	record := u.of(kind)
	record.digest, record.isDoubtful = "", false
}

// doubt makes the next poll check that the control plane has the documents. That leaves out the refresh of
// the registration, which must not be repeated with facts that may be out of date by now.
func (u *uploads) doubt() {
	for kind, record := range u.byKind {
		if kind != api.RefreshDocument && record.digest != "" {
			record.isDoubtful, record.savedAt = true, 0
		}
	}
}

// doubtful returns the digests that the next poll must name, or nil.
func (u *uploads) doubtful() (digests map[api.Document]string) {
	for kind, record := range u.byKind {
		if !record.isDoubtful {
			continue
		}
		if digests == nil {
			digests = map[api.Document]string{}
		}
		digests[kind] = record.digest
	}
	return digests
}

// renewalSaveTime is how long a replica of musterd may take to save a document that it has renewed from a poll,
// with room for two late batches.
const renewalSaveTime = 15 * time.Second

// confirm records that the control plane has accepted a poll with the doubtful digests, which began and ended
// at the given times since boot. A document that this process has never sent may have been renewed only in
// the memory of one replica, which could crash or be left. So it stays doubtful for renewalSaveTime.
func (u *uploads) confirm(began, ended time.Duration) {
	for _, record := range u.byKind {
		if !record.isDoubtful {
			continue
		}
		record.savedAt = cmp.Or(record.savedAt, began+renewalSaveTime)
		if record.wasSent || ended >= record.savedAt {
			record.isDoubtful, record.savedAt = false, 0
		}
	}
}

// markMissing records that the control plane lacks the given documents. It returns those of them that the
// poll had named.
func (u *uploads) markMissing(kinds []api.Document) (named []api.Document) {
	for _, kind := range kinds {
		if record := u.byKind[kind]; record != nil && record.isDoubtful {
			u.forget(kind)
			u.hasChanges = true
			named = append(named, kind)
		}
	}
	return named
}
