# Two hosts without any service. Needs `ping`; Debian has it in iputils-ping.
zones: { a: 1, b: 1 }
