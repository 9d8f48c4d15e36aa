<?php
// Sends one message with PHPMailer, and tries the next node after any error. Run: php with_phpmailer.php

require __DIR__ . '/vendor/autoload.php';

$mail = new PHPMailer\PHPMailer\PHPMailer();
$mail->isSMTP();
$mail->SMTPAutoTLS = false;
$mail->Timeout = 10;                          // to connect
$mail->getSMTPInstance()->Timelimit = 60;     // for a reply; it is doubled for the final dot
$mail->setFrom('shop@example.org');
$mail->addAddress('ann@example.net');
$mail->addCustomHeader('Idempotency-Key', 'invoice-4711');
$mail->Subject = 'Invoice 4711';
$mail->Body = 'Thank you.';

foreach (['10.0.0.1:25', '10.0.0.2:25', '10.0.0.3:25'] as $mail->Host) {
    if ($sent = $mail->send()) break;
    $mail->smtpClose();
}
if (!$sent) throw new RuntimeException($mail->ErrorInfo);
