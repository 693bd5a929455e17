// Package ticket creates and verifies short-lived tickets, which prove to a machine
// that the control plane authorized the holder. A ticket is an HS256 token (RFC 7519,
// RFC 7515) signed with one of the machine's three ticket keys.
//
// The package reads no clock; callers pass the time.
package ticket

import (
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"muster.internal/api"
)

// MaxTTL is the maximum lifetime of each kind of ticket.
var MaxTTL = map[api.TicketKind]time.Duration{
	api.TicketLog:      time.Minute,
	api.TicketConsole:  time.Minute,
	api.TicketMetadata: 6 * time.Hour,
	api.TicketMove:     10 * time.Minute,
}

// DeriveKey returns a substitute key for signing log tickets, the tokens that permit reading a machine's
// logs. A machine normally receives its signing keys when muster sets it up. The substitute is for a
// machine that was enrolled without a setup.
//
// agentKeyHash is the SHA-256 hash of the API key of the machine's agent, which both the agent and the
// control plane know. The database stores that hash unencrypted, so anyone who reads the database could
// forge a ticket. An agent must therefore accept a ticket signed with the substitute key only if it
// arrives over the agent's own authenticated connection to the control plane.
func DeriveKey(agentKeyHash []byte) []byte {
	m := hmac.New(sha256.New, agentKeyHash)
	m.Write([]byte("muster console tickets"))
	return m.Sum(nil)
}

// Mint creates a ticket for one machine, issued to the named holder and valid for the given duration. The
// key must be 32 bytes.
func Mint(key []byte, kind api.TicketKind, serverUUID, holder string, now time.Time, ttl time.Duration) (string, error) {
	if len(key) != 32 {
		return "", fmt.Errorf("the %s key of machine %s is not 32 bytes", kind, serverUUID)
	}
	return jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.RegisteredClaims{
		Issuer:    "muster",
		Audience:  jwt.ClaimStrings{audience(kind, serverUUID)},
		Subject:   holder,
		IssuedAt:  jwt.NewNumericDate(now),
		ExpiresAt: jwt.NewNumericDate(now.Add(ttl)),
	}).SignedString(key)
}

// A TimeError rejects a correctly signed ticket that is not valid at the given time.
type TimeError string

func (e TimeError) Error() string { return string(e) }

// Verify checks a ticket and returns its holder and expiry time. Errors never include
// the ticket.
func Verify(key []byte, kind api.TicketKind, serverUUID, token string, now time.Time) (holder string, until time.Time, err error) {
	var c jwt.RegisteredClaims
	_, err = jwt.ParseWithClaims(token, &c, func(*jwt.Token) (any, error) { return key, nil },
		jwt.WithValidMethods([]string{"HS256"}), jwt.WithExpirationRequired(), jwt.WithIssuer("muster"),
		jwt.WithTimeFunc(func() time.Time { return now }), jwt.WithIssuedAt(), jwt.WithLeeway(30*time.Second))
	switch {
	case len(key) != 32 || errors.Is(err, jwt.ErrTokenSignatureInvalid) || errors.Is(err, jwt.ErrTokenUnverifiable):
		return "", time.Time{}, fmt.Errorf("the ticket was not signed with this machine's %s key", kind)
	case errors.Is(err, jwt.ErrTokenExpired):
		return "", time.Time{}, TimeError("the ticket expired at " + c.ExpiresAt.UTC().Format(time.RFC3339))
	case errors.Is(err, jwt.ErrTokenUsedBeforeIssued):
		return "", time.Time{}, TimeError("the ticket was issued in the future, at " + c.IssuedAt.UTC().Format(time.RFC3339) + ": compare the clocks")
	case err != nil:
		return "", time.Time{}, errors.New("this is not a ticket")
	case !slices.Contains(c.Audience, audience(kind, serverUUID)):
		return "", time.Time{}, fmt.Errorf("the ticket is not a %s ticket for machine %s", kind, serverUUID)
	}
	return c.Subject, c.ExpiresAt.UTC(), nil
}

func audience(kind api.TicketKind, serverUUID string) string {
	return string(kind) + ":" + serverUUID
}
