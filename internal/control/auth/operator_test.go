package auth

import (
	"testing"

	"golang.org/x/crypto/bcrypt"
)

// Other packages' tests lower the cost, so only this one sees the production value.
func TestPasswordCost(t *testing.T) {
	if cost, err := bcrypt.Cost([]byte(dummyPasswordHash())); cost != 10 || err != nil {
		t.Errorf("cost = %d, %v; want 10", cost, err)
	}
}
