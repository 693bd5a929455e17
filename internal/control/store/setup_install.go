package store

import (
	"cmp"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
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
