package delivery

var CheckInTurn = (*Poll).checkInTurn
