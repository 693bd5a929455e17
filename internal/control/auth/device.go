package auth

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"strings"

	"muster.internal/internal/control/db"
)

// newDeviceToken returns a device token for a client that has just logged in. The device token's ID
// is derived from the given login token.
//
// A device token proves that a client has logged in with an operator's current password. Its only
// effect is that the client's failed logins are counted separately, so attackers cannot lock the
// client out. It is signed with the password's salted hash, so it needs no database row and becomes
// invalid when the password changes.
func newDeviceToken(passwordHash, token string) string {
	id := sha256.Sum256([]byte(token))
	return signDevice(passwordHash, hex.EncodeToString(id[:8]))
}

// signDevice returns the device token "ID.SIGNATURE" for an ID.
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
		// An unknown operator or a single sign-on operator has no bcrypt hash, which would begin with
		// "$2". The signing key is then no secret, so no device token is accepted.
		hasPassword := strings.HasPrefix(hash, "$2")
		known = hmac.Equal([]byte(device), []byte(signDevice(hash, id))) && hasPassword
		return err
	})
	return known, err
}
