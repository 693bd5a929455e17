package auth

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"strings"

	"muster.internal/internal/control/db"
)

// A device token proves that a client has logged in with an operator's current password. It
// grants nothing but a limit on failed logins of its own. It is signed with the password's
// salted hash, so it needs no row and ends when the password changes.

func newDeviceToken(passwordHash, token string) string {
	id := sha256.Sum256([]byte(token))
	return signDevice(passwordHash, hex.EncodeToString(id[:8]))
}

func signDevice(passwordHash, id string) string {
	mac := hmac.New(sha256.New, []byte(passwordHash))
	mac.Write([]byte("muster device\x00" + id))
	return id + "." + hex.EncodeToString(mac.Sum(nil)[:16])
}

// isKnownDevice reports whether device is a valid device token of the operator.
func (s *Service) isKnownDevice(ctx context.Context, operator, device string) (known bool, err error) {
	id, _, ok := strings.Cut(device, ".")
	if !ok {
		return false, nil
	}
	err = s.Read(ctx, "checking a device token", func(r *db.ReadTx) error {
		_, hash, _, err := findOperator(r, operator)
		known = hmac.Equal([]byte(device), []byte(signDevice(hash, id))) && strings.HasPrefix(hash, "$2")
		return err
	})
	return known, err
}
