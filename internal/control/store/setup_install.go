package store

import (
	"cmp"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

var (
	setUserDataQuery = db.Define("registrations/set-user-data", `UPDATE registrations SET user_data = $2 WHERE server_uuid = $1`)
	userDataQuery    = db.Define("registrations/user-data", `SELECT user_data FROM registrations WHERE server_uuid = $1`)
)

const userDataOwner = "user data "

// SaveUserData keeps the user data of an approved setup until its bundle is fetched or void.
func (t *Tx) SaveUserData(uuid, data string) error {
	if data == "" {
		return nil
	}
	sealed, err := t.Seal([]byte(data), userDataOwner+uuid)
	if err == nil {
		_, err = t.Exec(setUserDataQuery, uuid, sealed)
	}
	return err
}

// UserData returns what SaveUserData stored for the machine, or nil.
func (t *Tx) UserData(m *Machine) ([]byte, error) {
	if install := m.Registration.Install(); install == nil || install.UserDataSize == 0 {
		return nil, nil
	}
	var sealed []byte
	if _, err := t.Get(userDataQuery, []any{m.UUID}, &sealed); err != nil {
		return nil, err
	}
	return t.Store.Vault.Open(sealed, userDataOwner+m.UUID)
}

// SelectFirstBootWaits selects the server_uuid of each machine whose node gets no work yet, and the reason.
// Acknowledging a condition lets an operator accept a node whose first boot went wrong.
const SelectFirstBootWaits = `SELECT server_uuid, 'cloud-init has not finished' AS reason FROM registrations WHERE awaits_cloud_init
UNION ALL SELECT server_uuid, message FROM conditions WHERE source = 'install' AND ` + IsOpenCritical

var (
	firstBootWaitsQuery = db.Define("registrations/first-boot-waits", `SELECT n.node_id, w.reason FROM (`+SelectFirstBootWaits+`) w
JOIN nodes n ON n.server_uuid = w.server_uuid AND n.state = 'initializing' ORDER BY w.reason`)
	firstBootWaitQuery      = db.Define("registrations/first-boot-wait", `SELECT 1 FROM (`+SelectFirstBootWaits+`) w WHERE server_uuid = $1`)
	awaitsCloudInitQuery    = db.Define("registrations/awaits-cloud-init", `SELECT awaits_cloud_init FROM registrations WHERE server_uuid = $1`)
	setAwaitsCloudInitQuery = db.Define("registrations/set-awaits-cloud-init",
		`UPDATE registrations SET awaits_cloud_init = $2 WHERE server_uuid = $1`)
)

// EachFirstBootWait visits the reasons why new nodes get no work yet.
func EachFirstBootWait(from db.Querier, visit func(nodeID, reason string)) error {
	return from.Each(firstBootWaitsQuery, nil, func(scan func(...any) error) error {
		var id, reason string
		err := scan(&id, &reason)
		visit(id, reason)
		return err
	})
}

// SaveFirstBoot stores what a machine says about its first boot. With nil, it forgets an earlier report.
func (t *Tx) SaveFirstBoot(m *Machine, b *api.FirstBoot) error {
	var awaited bool
	if _, err := t.Get(awaitsCloudInitQuery, []any{m.UUID}, &awaited); err != nil {
		return err
	}
	isInstalled := b != nil && m.Registration.Install() != nil
	if awaits := isInstalled && b.CloudInit == api.CloudInitRunning; awaits != awaited {
		if _, err := t.Exec(setAwaitsCloudInitQuery, m.UUID, awaits); err != nil {
			return err
		}
	}
	if !isInstalled {
		return t.ForgetConditions(m.UUID, api.SourceInstall)
	}
	return t.ReportConditions(m.UUID, installcheck.JudgeFirstBoot(*b, m.Registration.DiskLayout.Members()[0]))
}

// MustWait reports whether an automatic transition of a node waits for its first boot or for its quorum.
func MustWait(from db.Querier, n *api.Node, e api.Event) (bool, error) {
	if e == lifecycle.Confirm && n.State == api.NodeInitializing {
		if waits, err := from.Get(firstBootWaitQuery, []any{n.ServerUUID}, new(int)); err != nil || waits {
			return true, err
		}
	}
	return awaitsQuorum(from, n, e)
}

// CheckAssignable returns an invalid problem for field if the machine's disks rule out
// booting image.
func (m *Machine) CheckAssignable(field string, image api.Image) error {
	name := cmp.Or(m.Registration.Serial, m.UUID)
	switch installed := m.Registration.Install() != nil; {
	case installed && image.Digest != ImageRefOrZero(m.Registration.AssignedImage).Digest:
		return api.Invalid(field, "machine %s boots a cloud image from its disk; to install another, run muster machine factory-reset %[1]s and approve its setup again", name)
	case !installed && image.Kind == api.CloudImage:
		return NotNetbootable(field, image.Name)
	}
	return m.CheckPoolImportable(field, image)
}

// NotNetbootable returns the problem for a cloud image where one for network boot is needed.
func NotNetbootable(field, image string) error {
	return api.Invalid(field, "%s is a cloud image, which cannot boot from the network; install it with muster machine approve MACHINE --image %[1]s", image)
}

// OutputTail returns at most the last n bytes of a setup script's output, redacted and
// without the lines that carry the secret proof of success.
func OutputTail(log string, n int) string {
	var lines []string
	for _, l := range strings.Split(strings.ToValidUTF8(log, "\ufffd"), "\n") {
		if _, _, ok := setup.ParseSentinel(l); !ok {
			lines = append(lines, l)
		}
	}
	log = strings.Join(lines, "\n")
	if len(log) > n {
		log = strings.ToValidUTF8(log[len(log)-n:], "")
	}
	return strings.ReplaceAll(inventory.RedactLine(log), "\x00", "\ufffd")
}
