package auth

import (
	"testing"

	"golang.org/x/crypto/bcrypt"
)

// An unknown name must cost as much as a wrong password. TestMain lowers the cost of both.
func TestPasswordCost(t *testing.T) {
	if defaultPasswordCost < bcrypt.DefaultCost {
		t.Errorf("the default cost is %d, want at least %d", defaultPasswordCost, bcrypt.DefaultCost)
	}
	if cost, err := bcrypt.Cost([]byte(dummyPasswordHash())); cost != passwordCost || err != nil {
		t.Errorf("cost = %d, %v; want %d", cost, err, passwordCost)
	}
}
