<?php
// Sends one message with Symfony Mailer, and tries the next node after any error. Run: php with_symfony.php

require __DIR__ . '/vendor/autoload.php';

ini_set('default_socket_timeout', '120');
$transport = Symfony\Component\Mailer\Transport::fromDsn(
    'failover(smtp://10.0.0.1:25?verify_peer=0 smtp://10.0.0.2:25?verify_peer=0 smtp://10.0.0.3:25?verify_peer=0)'
);
$email = (new Symfony\Component\Mime\Email())
    ->from('shop@example.org')->to('ann@example.net')->subject('Invoice 4711')->text('Thank you.');
$email->getHeaders()->addTextHeader('Idempotency-Key', 'invoice-4711');
$transport->send($email);
