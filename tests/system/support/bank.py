"""A workload that shows whether a backup is complete and consistent."""

import itertools
import json
import math
import random
import time

from support.processes import until
from support.workers import Workers

ACCOUNTS = [f"account:{number}" for number in range(60)]
OPENING_BALANCE = 1000


class Bank(Workers):
    """Transfers between accounts. Each transfer also sets a key of its own, as a receipt."""

    def __init__(self, nodes):
        balances = [arg for account in ACCOUNTS for arg in (account, OPENING_BALANCE)]
        assert nodes[0].redis("mset", *balances) == "OK"

        self.opened = time.time()
        self.numbers = itertools.count()
        # The times of each receipt.
        self.sent = {}
        self.acknowledged = {}
        super().__init__(2 * nodes, self.transfer)

    def transfer(self, connection):
        payer, payee = random.sample(ACCOUNTS, 2)
        amount = random.randrange(1, 100)
        receipt = f"receipt:{next(self.numbers)}"
        writes = [["DECRBY", payer, amount], ["INCRBY", payee, amount], ["SET", receipt, 1]]

        self.sent[receipt] = time.time()
        match connection.pipeline(["MULTI"], *writes, ["EXEC"])[-1]:
            case [int(), int(), "OK"]:
                self.acknowledged[receipt] = time.time()
            case reply:
                raise ConnectionError(f"EXEC replied {reply}")
        time.sleep(0.005)

    def until_more(self, transfers):
        enough = len(self.acknowledged) + transfers
        until("transfers go on", lambda: len(self.acknowledged) >= enough)

    def audit(self, backup, complete_until, nothing_after=math.inf):
        items = [line for line in map(json.loads, backup.splitlines()) if "key" in line]
        values = {item["key"]: item["value"] for item in items}
        assert len(values) == len(items), "a key has two owners"

        total = sum(int(values[account]) for account in ACCOUNTS)
        assert total == OPENING_BALANCE * len(ACCOUNTS), f"the total is {total}"

        # The workers may still be adding receipts.
        acknowledged, sent = self.acknowledged.copy(), self.sent.copy()

        lost = [key for key, at in acknowledged.items() if at < complete_until and key not in values]
        assert not lost, f"acknowledged, but not restored: {lost}"

        early = [key for key, at in sent.items() if at > nothing_after and key in values]
        assert not early, f"restored, but sent later: {early}"
